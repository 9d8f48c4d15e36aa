"""Finds the users who could send as an address under 0.7.0 only because a person's mail is forwarded to them.

It reads nothing but the lists of users and aliases, so the nodes may run either release.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from smtpraft.cli.people.commands import PAGE
from smtpraft.client.api import ApiClient
from smtpraft.config import Config
from smtpraft.policy.recipients.aliases import AliasDraft
from smtpraft.policy.recipients.expansion import ExpansionError
from smtpraft.protocols.mail.mailbox import canonical_address, canonical_domain, split, without_tag


class LostRight(NamedTuple):
    """`smtpraft user grant USER ADDRESS` gives it back. For a catch-all, `address` is `@domain`."""

    user: str
    address: str


def lost_rights(client: ApiClient, config: Config) -> list[LostRight]:
    """Return the rights that need a grant, sorted. `config` has the settings that are in effect.

    Raises:
        CommandError: the lists cannot be read; that needs the role `operate`.
    """
    aliases = _listed(client, "aliases")
    return rights_lost_among(_listed(client, "users"), aliases, config) if aliases else []


def rights_lost_among(
    users: Sequence[Mapping[str, Any]], aliases: Sequence[Mapping[str, Any]], config: Config
) -> list[LostRight]:
    """Like `lost_rights`, for the entries of `GET /v1/users` and `GET /v1/aliases`."""
    domains = set(map(canonical_domain, (*config.smtp.local_domains, config.smtp.hostname)))
    accounts = {canonical_address(user["name"]) for user in users if user["has_account"]}
    grants = {canonical_address(user["name"]): user["grants"] for user in users}
    targets = {canonical_address(alias["name"]): alias["targets"] for alias in aliases}
    table = AliasDraft(lambda domain: canonical_domain(domain) in domains, targets, accounts)
    table.delimiters = config.smtp.recipient_delimiter

    def logins(addresses: Sequence[str]) -> set[str]:
        keys = map(canonical_address, addresses)
        names = {key if key in accounts or key in table else without_tag(key, table.delimiters) for key in keys}
        if config.auth.users == "cluster":
            return names & accounts
        return {name for name in names if table.serves(split(name)[1])}  # Dovecot may know any of these

    lost = []
    for name, direct in targets.items():
        domain = split(name)[1]
        if direct[0].startswith("@") or not table.serves(domain):
            continue
        try:
            receivers = logins(table.reached(name))
        except ExpansionError:
            continue
        losers = receivers - logins(table.members(name)) - {name}
        lost += [LostRight(user, name) for user in losers if {name, f"@{domain}"}.isdisjoint(grants.get(user, ()))]
    return sorted(lost)


def _listed(client: ApiClient, kind: str) -> list[Mapping[str, Any]]:
    pages = client.pages(f"/v1/{kind}", {}, kind, page_size=PAGE, linearizable=False, warns=False)
    return [entry for page, _ in pages for entry in page[kind]]
