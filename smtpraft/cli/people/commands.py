"""`smtpraft user …`, `alias …` and `ban …`: manage accounts, aliases and login bans through the admin API."""

from __future__ import annotations

import sys
import time
from argparse import Namespace
from dataclasses import replace
from typing import Final, NoReturn

from smtpraft.admin.client.api import ApiClient, HttpResponse, Json, JsonValue, warn_stale
from smtpraft.admin.client.exits import CommandError, Exit
from smtpraft.admin.client.output import print_json, print_rows, printable
from smtpraft.cli.people.passwords import new_password

PAGE: Final = 1000
_STATUSES: Final = {400: Exit.USAGE, 404: Exit.NO_SUCH, 409: Exit.FAILED}


# ---- users -----------------------------------------------------------------------------------------------------------


def add_user(client: ApiClient, arguments: Namespace) -> int:
    """Create an account, and print the settings for the user's mail client."""
    if "@" not in arguments.name:  # checked here to fail before the password prompt
        raise CommandError(
            Exit.USAGE, f"{arguments.name} has no domain: write the whole address, as in ann@example.org"
        )
    password = "" if arguments.no_password else new_password(arguments.name, arguments.password_file)
    facts = change(client, "/v1/users/add", {"name": arguments.name, "password": password})
    if arguments.write_out == "json":
        print_json(facts)
        return Exit.OK
    name = printable(str(facts["name"]))
    if arguments.no_password:
        print(f"{name} is added. Make a password for each program: smtpraft user app add {name} LABEL")
        return Exit.OK
    print(f"{name} can log in, on all nodes.")
    _print_submission(facts, "the one you gave")
    return Exit.OK


def change_password(client: ApiClient, arguments: Namespace) -> int:
    """Change a password."""
    password = new_password(arguments.name, arguments.password_file)
    facts = change(client, "/v1/users/password", {"name": arguments.name, "password": password})
    print_done(facts, arguments, f"{facts['name']} has a new password. App passwords are unchanged.")
    return Exit.OK


def list_users(client: ApiClient, arguments: Namespace) -> int:
    """List the accounts with their app passwords and grants."""
    found, status = listed(client, "/v1/users", "users", arguments.text)
    if arguments.write_out == "json":
        print_json({"users": list(found)})
        return status
    rows = []
    for user in found:
        apps = [str(app["label"]) for app in _objects(user, "app_passwords")]
        has = "yes" if user["has_password"] else "no" if user.get("has_account", True) else "-"
        has = "imported" if user.get("is_imported") else has
        has = "disabled" if user.get("is_disabled") else has
        grants = user.get("grants", [])  # a node of an older release has neither field
        assert isinstance(grants, list)
        granted = ", ".join(map(str, grants))
        rows.append((user["name"], has, ", ".join(apps) or "-", when(user["created"]), granted or "-"))
    print_rows(("NAME", "PASSWORD", "APP PASSWORDS", "ADDED", "GRANTS"), rows, arguments.write_out)
    return status


def grant(client: ApiClient, arguments: Namespace) -> int:
    """Let a user send as an address, or as every address of a domain."""
    facts = _change_grant(client, "grant", arguments)
    print_done(facts, arguments, f"{facts['name']} may send as {facts['address']}, on all nodes.")
    return Exit.OK


def revoke(client: ApiClient, arguments: Namespace) -> int:
    """Revoke a user's permission to send as an address or a domain."""
    facts = _change_grant(client, "revoke", arguments)
    print_done(facts, arguments, f"{facts['name']} has no grant for {facts['address']} any more, on any node.")
    return Exit.OK


def _change_grant(client: ApiClient, action: str, arguments: Namespace) -> Json:
    return change(client, f"/v1/users/{action}", {"name": arguments.name, "address": arguments.address}, "grants")


def delete_user(client: ApiClient, arguments: Namespace) -> int:
    """Delete an account."""
    facts = change(client, "/v1/users/delete", {"name": arguments.name})
    if facts.get("only_grants"):
        text = "has no grants any more. Dovecot keeps the account: delete it there, or use `smtpraft user disable`."
    else:
        text = "cannot log in any more, on any node."
    print_done(facts, arguments, f"{facts['name']} {text}")
    return Exit.OK


def disable_user(client: ApiClient, arguments: Namespace) -> int:
    """Stop an account's logins and sessions, and hold its waiting mail."""
    facts = change(client, "/v1/users/disable", {"name": arguments.name}, "`user disable`")
    name, held, silent = facts["name"], facts["held"], facts["unconfirmed"]
    assert isinstance(silent, list)
    if silent:
        warn([f"no answer from {', '.join(map(str, silent))}: any mail of {name} that is accepted there is held too"])
    count = f"{held} waiting message{' was' if held == 1 else 's were'} held"
    print_done(facts, arguments, f"{name} is disabled, on all nodes. {count}: smtpraft queue list --user {name}")
    return Exit.OK


def enable_user(client: ApiClient, arguments: Namespace) -> int:
    """Let a disabled account log in again."""
    facts = change(client, "/v1/users/enable", {"name": arguments.name}, "`user enable`")
    name = facts["name"]
    text = f"can log in again, also with app passwords. Held mail stays held: smtpraft queue list --user {name}"
    print_done(facts, arguments, f"{name} {text if facts['was_disabled'] else 'was not disabled.'}")
    return Exit.OK


def add_app_password(client: ApiClient, arguments: Namespace) -> int:
    """Create an app password and print it. It cannot be shown again later."""
    facts = change(client, "/v1/users/app-passwords/add", {"name": arguments.name, "label": arguments.label})
    if arguments.write_out == "json":
        print_json(facts)
        return Exit.OK
    print(f"Type this into {printable(str(facts['label']))}; it is not shown again.")
    _print_submission(facts, str(facts["password"]))
    return Exit.OK


def delete_app_password(client: ApiClient, arguments: Namespace) -> int:
    """Delete an app password."""
    facts = change(client, "/v1/users/app-passwords/delete", {"name": arguments.name, "label": arguments.label})
    print_done(facts, arguments, f"{facts['label']} cannot log in as {facts['name']} any more.")
    return Exit.OK


def _print_submission(facts: Json, password: str) -> None:
    submission = facts.get("submission")
    assert isinstance(submission, dict)
    ports = [
        f"{port['port']} with {'SSL/TLS' if port['tls'] == 'implicit' else 'STARTTLS'}"
        for port in _objects(submission, "ports")
    ]
    rows = [("Server", submission["server"]), ("Port", ", or ".join(ports))] if ports else []
    for name, value in [*rows, ("Login", facts["name"]), ("Password", password)]:
        print(f"  {name:<9} {printable(str(value))}")
    if not ports:
        print("No port accepts logins yet: set acme.enabled or tls.cert_file, and add 465 or 587 to smtp.listen.")


# ---- aliases ---------------------------------------------------------------------------------------------------------


def change_alias(client: ApiClient, arguments: Namespace) -> int:
    """Add targets to an alias, remove targets from it, or replace all its targets."""
    body: Json = {"name": arguments.name}
    if arguments.targets:
        body["targets"] = list(arguments.targets)
    facts = change(client, f"/v1/aliases/{arguments.action}", body)
    targets = facts["targets"]
    assert isinstance(targets, list)
    if targets:
        print_done(facts, arguments, f"{facts['name']} -> {', '.join(map(str, targets))}")
    else:
        print_done(facts, arguments, f"{facts['name']} has no targets left: the alias is deleted.")
    return Exit.OK


def list_aliases(client: ApiClient, arguments: Namespace) -> int:
    """List the aliases with their targets."""
    found, status = listed(client, "/v1/aliases", "aliases", arguments.text)
    if arguments.write_out == "json":
        print_json({"aliases": list(found)})
        return status
    rows = []
    for alias in found:
        targets = alias["targets"]
        assert isinstance(targets, list)
        rows.append((alias["name"], ", ".join(map(str, targets))))
    print_rows(("ALIAS", "LEADS TO"), rows, arguments.write_out)
    return status


# ---- bans ------------------------------------------------------------------------------------------------------------


def list_bans(client: ApiClient, arguments: Namespace) -> int:
    """List the networks that are banned from logging in, with the end of each ban."""
    found, status = listed(client, "/v1/bans", "bans", arguments.text)
    if arguments.write_out == "json":
        print_json({"bans": list(found)})
        return status
    rows = [(ban["network"], when(ban["until"]), ban["failures"], ban["times"]) for ban in found]
    print_rows(("NETWORK", "BANNED UNTIL", "FAILURES", "TIMES BANNED"), rows, arguments.write_out)
    return status


def delete_ban(client: ApiClient, arguments: Namespace) -> int:
    """Lift a ban."""
    facts = change(client, "/v1/bans/delete", {"network": arguments.network})
    print_done(facts, arguments, f"{facts['network']} may log in again, on all nodes.")
    return Exit.OK


# ---- helpers ---------------------------------------------------------------------------------------------------------


def change(client: ApiClient, path: str, body: Json, feature: str = "") -> Json:
    """Make a change, and print the node's warnings. `feature` names what an older release lacks, if it may."""
    answer = client.request_once("POST", path, body)
    if answer.status != 200:
        fail(answer, feature)
    facts = answer.json()
    warn(facts.get("warnings"))
    return facts


def warn(warnings: JsonValue) -> None:
    """Print the `warnings` of an answer, if it has any."""
    for text in warnings if isinstance(warnings, list) else ():
        print(f"smtpraft: warning: {printable(str(text))}", file=sys.stderr)


def listed(client: ApiClient, path: str, kind: str, match: str = "", **more: str) -> tuple[list[Json], Exit]:
    """Fetch all pages of a listing. Without a majority the result may be stale, and the status is TEMPFAIL."""
    found: list[Json] = []
    query = {"limit": str(PAGE), **more} | ({"match": match} if match else {})
    status = Exit.OK
    while True:
        answer, stale = client.read(path, query)
        if stale and status == Exit.OK:
            warn_stale(answer)
            # Read all further pages from the same node.
            client, status = replace(client, endpoints=[answer.endpoint]), Exit.TEMPFAIL
        if answer.status != 200:
            fail(answer, "this command")
        page = answer.json()
        found += _objects(page, kind)
        if not page.get("next"):
            return found, status
        query["after"] = str(page["next"])


def fail(answer: HttpResponse, feature: str = "") -> NoReturn:
    """Raise the CommandError for a refused request. For `feature`, see `change`."""
    if feature and answer.status == 404 and answer.code() != "not-there":  # the route itself is unknown
        text = f"{answer.endpoint} runs an older release, without {feature}: upgrade all nodes"
        raise CommandError(Exit.TEMPFAIL, text)
    if answer.status in _STATUSES:
        raise CommandError(_STATUSES[answer.status], answer.error())
    raise answer.failure()


def print_done(facts: Json, arguments: Namespace, text: str) -> None:
    """Print the answer to a change as JSON if that is asked for, or else `text`."""
    if arguments.write_out == "json":
        print_json(facts)
    else:
        print(printable(text))


def _objects(facts: Json, key: str) -> list[Json]:
    found = facts.get(key)
    assert isinstance(found, list)
    return [one for one in found if isinstance(one, dict)]


def when(seconds: JsonValue) -> str:
    """Return a time of the API in local time, or "-" for none."""
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(seconds)) if isinstance(seconds, int | float) else "-"
