"""`smtpraft token` and `smtpraft changes`: who may use the admin API, and what they have done."""

from __future__ import annotations

import os
import sys
import time
from argparse import Namespace
from collections.abc import Mapping
from typing import Any, Final

from smtpraft.admin.client.api import ApiClient, warn_stale
from smtpraft.admin.client.exits import CommandError, Exit
from smtpraft.admin.client.local_node import page_beside
from smtpraft.admin.client.output import printable, show, show_rows
from smtpraft.cli.secrets.requests import on_socket

CHANGES_PER_REQUEST: Final = 500
_LINKED_ROLES: Final = ("read", "helpdesk")  # browsers remember a link, so `operate` gets none


def add_token(client: ApiClient, arguments: Namespace) -> int:
    """Make a token. Only the token goes to stdout."""
    if (arguments.role == "outcomes") != bool(arguments.login):
        raise CommandError(Exit.USAGE, "--role outcomes needs --login LOGIN, and no other role takes it")
    body = {"name": arguments.name, "role": arguments.role, "login": arguments.login or ""}
    answer = on_socket(client).request_once("POST", "/v1/tokens/add", body)
    made = answer.result(None if answer.code() == "older-release" else {409: Exit.FAILED})
    show(arguments.write_out, made, made["token"])
    _say(f"this is the token {made['name']}, with the role {made['role']}. Keep it: it is not shown again.")
    if made["role"] in _LINKED_ROLES and (page := page_beside(answer.endpoint, arguments.config, os.environ)):
        _say(f"this link opens the page with it: {page}#token={made['token']}")
    if away := ", ".join(made["unconfirmed"]):
        _say(f"no answer from {away}: the token works there after catching up")
    return Exit.OK


def list_tokens(client: ApiClient, arguments: Namespace) -> int:
    """Print the tokens, without their secrets."""
    answer, is_stale = client.read("/v1/tokens")
    if is_stale:
        warn_stale(answer)
    found = answer.result()
    if not found["tokens"]:
        return show(arguments.write_out, found, "There is no named token: `smtpraft token add` makes one")
    rows = [(each["name"], each["role"], each["login"] or "-", _when(each["created"])) for each in found["tokens"]]
    return show_rows(arguments.write_out, found, ("NAME", "ROLE", "LOGIN", "CREATED"), rows)


def revoke_token(client: ApiClient, arguments: Namespace) -> int:
    """Revoke a token."""
    answer = client.request_once("POST", "/v1/tokens/revoke", {"name": arguments.name})
    gone = answer.result({404: Exit.NO_SUCH} if answer.error() != "not found" else None)
    if away := ", ".join(gone["unconfirmed"]):
        _say(f"no answer from {away}: until it is back, the token can read there, but no text of a message")
    return show(arguments.write_out, gone, f"The token {gone['name']} is revoked.")


def changes(client: ApiClient, arguments: Namespace) -> int:
    """Print the newest changes, the newest last."""
    query = {"match": arguments.text} if arguments.text else {}
    pages = client.pages(
        "/v1/changes", query, "events", page_size=CHANGES_PER_REQUEST, limit=arguments.limit, linearizable=False
    )
    match = (arguments.text or "").lower()  # a node of an older release ignores `match` and `limit`
    listed = (each for page, _ in pages for each in page["events"])
    found = [each for each in listed if match in f"{each['text']}\n{each['author']}".lower()][: arguments.limit]
    if not found:
        return show(arguments.write_out, {"events": []}, "No change matches" if match else "No change is recorded")
    rows = [(_when(each["time"]), each["author"], each["node"], _what(each)) for each in reversed(found)]
    return show_rows(arguments.write_out, {"events": found}, ("TIME", "WHO", "NODE", "WHAT"), rows)


def _what(change: Mapping[str, Any]) -> str:
    notes = [f"{change['count']} requests"] * (change["count"] > 1)
    notes += ["asked for; the result is unknown"] * (change.get("result") == "unknown")
    return " ".join([change["text"], *(f"({note})" for note in notes)])


def _when(at: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(at))


def _say(text: str) -> None:
    print(f"smtpraft: {printable(text)}", file=sys.stderr)
