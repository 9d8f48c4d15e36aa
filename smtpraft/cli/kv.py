"""`smtpraft kv …`: the replicated key-value map."""

from __future__ import annotations

import base64
import binascii
import sys
from argparse import Namespace
from dataclasses import replace
from typing import NoReturn
from urllib.parse import quote, urlencode

from smtpraft.admin.client.api import ApiClient, HttpResponse, Json, warn_stale
from smtpraft.admin.client.exits import CommandError, Exit
from smtpraft.admin.client.output import print_json, print_rows, printable, write_content

PAGE_KEYS = 500


def get(client: ApiClient, arguments: Namespace) -> int:
    """Print a key's value: unchanged to a pipe or file, escaped and with a final newline on a terminal.

    If no majority is available, the value is one node's and may be stale; the exit status is then TEMPFAIL.
    """
    answer, status = _read(client, _path(arguments.key), {}, arguments)
    if answer.status == 404 and status == Exit.OK:
        raise CommandError(Exit.NO_SUCH, f"{arguments.key!r}: no such key")
    if answer.status != 200:
        _fail(answer)
    found = answer.json()
    if arguments.write_out == "json":
        print_json(found)
        return status
    value = _value(found)
    if arguments.write_out == "table":
        print_rows(
            ("KEY", "REVISION", "VALUE"),
            [(printable(arguments.key), found["revision"], printable(value.decode("utf-8", "backslashreplace")))],
            "table",
        )
        return status
    write_content(value)
    return status


def _read(client: ApiClient, path: str, query: dict[str, str], arguments: Namespace) -> tuple[HttpResponse, Exit]:
    """Return the response to a read, and TEMPFAIL if a linearizable read had to fall back to one node's state."""
    if arguments.stale:
        return client.request("GET", f"{path}?{urlencode(query | {'linearizable': '0'})}"), Exit.OK
    answer, stale = client.read(path, query)
    if stale:
        warn_stale(answer)
    return answer, Exit.TEMPFAIL if stale else Exit.OK


def put(client: ApiClient, arguments: Namespace) -> int:
    """Write a key's value: unconditionally, or for `kv cas` only if the key is at the given revision."""
    value = arguments.value.encode("utf-8", "surrogateescape")
    if arguments.value == "-":
        if sys.stdin is None:
            raise CommandError(Exit.USAGE, "- reads the value from stdin, which is closed")
        value = sys.stdin.buffer.read()
    body: Json = {"value_base64": base64.b64encode(value).decode()}
    if arguments.revision is not None:
        body["revision"] = arguments.revision
    answer = client.request_once("POST", _path(arguments.key), body)
    if answer.status != 200:
        _fail(answer)
    facts = answer.json()
    if arguments.write_out == "json":
        print_json(facts)
    else:
        print(f"revision {facts['revision']}")
    return Exit.OK


def delete(client: ApiClient, arguments: Namespace) -> int:
    """Delete a key; with `--revision`, only if the key is at that revision."""
    body: Json = {"delete": True}
    if arguments.revision is not None:
        body["revision"] = arguments.revision
    answer = client.request_once("POST", _path(arguments.key), body)
    if answer.status != 200:
        _fail(answer)
    facts = answer.json()
    if arguments.write_out == "json":
        print_json(facts)
    elif facts["deleted"]:
        print(f"deleted revision {facts['revision']}")
    if not facts["deleted"]:
        raise CommandError(Exit.NO_SUCH, f"{arguments.key!r}: no such key")
    return Exit.OK


def list_keys(client: ApiClient, arguments: Namespace) -> int:
    """Print keys with their revisions and sizes, in byte order."""
    keys: list[Json] = []
    status = Exit.OK
    after, left = "", arguments.limit
    while left is None or left > 0:
        query = {"prefix": arguments.prefix, "limit": str(PAGE_KEYS if left is None else min(left, PAGE_KEYS))}
        if after:
            query["after"] = after
        answer, now = _read(client, "/v1/kv", query, arguments)
        if now != Exit.OK:  # read all further pages from the same node
            client, status, arguments.stale = replace(client, endpoints=[answer.endpoint]), now, True
        if answer.status != 200:
            _fail(answer)
        page = answer.json()
        found = page.get("keys")
        assert isinstance(found, list)
        keys += [info for info in found if isinstance(info, dict)]
        left = None if left is None else left - len(found)
        after = str(page.get("next") or "")
        if not after:
            break
    if arguments.write_out == "json":
        print_json({"keys": list(keys)})
    else:
        rows = [(printable(str(info["key"])), info["revision"], info["size_bytes"]) for info in keys]
        print_rows(("KEY", "REVISION", "BYTES"), rows, arguments.write_out)
    return status


def _path(key: str) -> str:
    try:
        path = "/v1/kv/" + quote(key.encode(), safe="")
    except UnicodeEncodeError:
        raise CommandError(Exit.USAGE, "a key must be Unicode text") from None
    if not key:
        raise CommandError(Exit.USAGE, "a key cannot be empty")
    return path


def _value(found: Json) -> bytes:
    if "value" in found:
        return str(found["value"]).encode()
    try:
        return base64.b64decode(str(found["value_base64"]), validate=True)
    except (KeyError, binascii.Error):
        raise CommandError(Exit.UNAVAILABLE, "the answer is not smtpraft's") from None


def _fail(answer: HttpResponse) -> NoReturn:
    code, failure = answer.code(), answer.failure()
    raise CommandError(failure.status, f"{code}: {answer.error()}") if code else failure
