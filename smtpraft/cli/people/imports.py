"""`smtpraft user import` and `alias import`: take over the accounts and aliases of another mail server."""

from __future__ import annotations

import sys
from argparse import Namespace
from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from typing import Final

from smtpraft.cli.people.aliasfile import read_aliases
from smtpraft.cli.people.commands import fail, listed, warn
from smtpraft.cli.people.passwdfile import read_passwd
from smtpraft.cli.people.textfile import read_text
from smtpraft.client.api import ApiClient, Json
from smtpraft.client.exits import CommandError, Exit
from smtpraft.client.output import print_json, print_rows, printable
from smtpraft.mail.mailbox import canonical_address, canonical_domain
from smtpraft.recipients.aliases import AliasDraft, AliasError

FILE_BYTES_MAX: Final = 16 * 1024 * 1024
DOMAINS_PER_REQUEST: Final = 1000
REQUEST_CHARS_MAX: Final = 128 * 1024  # twice the largest record, and within the API's limit even if escaped


def import_users(client: ApiClient, arguments: Namespace) -> int:
    """Import a passwd-file. Existing accounts are not changed. Return DATA if anything could not be imported."""
    text = read_text(arguments.file, FILE_BYTES_MAX)
    entries, left_out = read_passwd(text, (arguments.domain or "").removeprefix("@"), arguments.scheme or "")
    if not entries and not left_out:
        raise CommandError(Exit.DATA, f"{arguments.file}: the file contains no accounts")
    _check_domains(entry.name for entry in entries)
    added: list[str] = []
    existing: list[str] = []
    for number, name, hashed in entries:
        if len(name) + len(hashed) > REQUEST_CHARS_MAX:
            left_out.append(f"{number}: the line is too long")
            continue
        body: Json = {"name": name, "hash": hashed, "dry_run": arguments.dry_run}
        answer = client.request_once("POST", "/v1/users/import", body)
        if answer.status == 200:
            added.append(name)
            warn(answer.json().get("warnings"))
        elif answer.code() == "exists":
            existing.append(name)
        elif answer.status == 400:
            left_out.append(f"{number}: {answer.error()}")
        elif answer.status == 404:
            raise CommandError(Exit.TEMPFAIL, f"{answer.endpoint} runs an older release: upgrade all nodes")
        else:
            fail(answer)
    if arguments.write_out == "json":
        print_json({"users": list(added), "existing": list(existing), "left_out": list(left_out)})
    else:
        for name in existing:
            print(f"{printable(name)} exists, and is not changed")
        count = f"{len(added)} user{'' if len(added) == 1 else 's'}"
        print(f"{count} would be added" if arguments.dry_run else f"{count} added, on all nodes")
        if added:
            print("Each hash is replaced at its first login. SCRAM is not offered until all are: see `user list`.")
        _print_left_out(left_out)
    return Exit.DATA if left_out else Exit.OK


def import_aliases(client: ApiClient, arguments: Namespace) -> int:
    """Import an alias file, replacing aliases of the same name. Return DATA if anything could not be imported."""
    domain = (arguments.domain or "").removeprefix("@")
    aliases, left_out = read_aliases(read_text(arguments.file, FILE_BYTES_MAX), domain)
    if not aliases and not left_out:
        raise CommandError(Exit.DATA, f"{arguments.file}: the file contains no aliases")
    addresses = [*aliases, *chain(*aliases.values())]
    _check_domains(addresses)

    def write(name: str, targets: Sequence[str]) -> None:
        answer = client.request_once("POST", "/v1/aliases/put", {"name": name, "targets": list(targets)})
        if answer.status == 400:
            raise AliasError(answer.error())
        if answer.status != 200:
            fail(answer)
        warn(answer.json().get("warnings"))

    put: Callable[[str, Sequence[str]], None] = _draft(client, addresses).put if arguments.dry_run else write
    written: Json = {}
    for name, targets in aliases.items():
        try:
            if len(name) + sum(map(len, targets)) > REQUEST_CHARS_MAX:
                raise AliasError(f"the targets of {name[:320]} are too long together: divide them among aliases")
            put(name, targets)
            written[name] = list(targets)
        except AliasError as error:
            left_out.append(str(error))
    if arguments.write_out == "json":
        print_json({"aliases": written, "left_out": list(left_out)})
    else:
        if arguments.dry_run:
            print_rows(("ALIAS", "LEADS TO"), [(name, ", ".join(aliases[name])) for name in written], "simple")
        count = f"{len(written)} alias{'' if len(written) == 1 else 'es'}"
        print(f"{count} would be written" if arguments.dry_run else f"{count} written, on all nodes")
        _print_left_out(left_out)
    return Exit.DATA if left_out else Exit.OK


def _draft(client: ApiClient, addresses: Iterable[str]) -> AliasDraft:
    """Return a copy of the cluster's aliases. Without a node to ask, it is empty, and every domain counts as local."""
    try:
        aliases = {
            canonical_address(str(alias["name"])): list(map(str, targets))
            for alias in listed(client, "/v1/aliases", "aliases")[0]
            if isinstance(targets := alias["targets"], list)
        }
        users = {str(user["name"]) for user in listed(client, "/v1/users", "users")[0] if user["created"] is not None}
        local = _local_domains(client, chain(addresses, aliases, *aliases.values()))
    except CommandError as error:
        warn([f"not checked against the cluster's domains and aliases: {error}"])
        return AliasDraft(lambda domain: True)
    return AliasDraft(lambda domain: canonical_domain(domain) in local, aliases, users)


def _local_domains(client: ApiClient, addresses: Iterable[str]) -> set[str]:
    domains = sorted({canonical_domain(address.rpartition("@")[2][:255]) for address in addresses})
    local: set[str] = set()
    for start in range(0, len(domains), DOMAINS_PER_REQUEST):
        body: Json = {"domains": list(domains[start : start + DOMAINS_PER_REQUEST])}
        answer = client.request_once("POST", "/v1/aliases/domains", body)
        if answer.status != 200:
            fail(answer)
        found = answer.json()["domains"]
        assert isinstance(found, list)
        local.update(map(str, found))
    return local


def _check_domains(addresses: Iterable[str]) -> None:
    bare = next((address for address in addresses if address.endswith("@")), None)
    if bare is not None:
        raise CommandError(Exit.USAGE, f"{bare[:-1]} has no domain: say which, as in --domain example.org")


def _print_left_out(left_out: Iterable[str]) -> None:
    for text in left_out:
        print(f"smtpraft: not imported: {printable(text)}", file=sys.stderr)
