"""Finds the domains that a revision would drop although accounts or waiting mail need them."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Final

from smtpraft.config import Config
from smtpraft.protocols.mail.mailbox import canonical_domain
from smtpraft.spool.client import SpoolClient
from smtpraft.spool.recordclient import Records
from smtpraft.spool.records import Space
from smtpraft.spool.selection import MailQuery
from smtpraft.spool.types import NUMBER_END

NAMED_MAX: Final = 10  # each domain costs a scan of the queue


async def dropped_in_use(before: Config, after: Config, records: Records, client: SpoolClient) -> list[str]:
    """Return a refusal for each of the first such domains."""
    refusals: list[str] = []
    dropped = await domains_only_in(before, after)
    if not dropped:
        return refusals
    users = records.keys(Space.USERS)
    accounts = await asyncio.to_thread(lambda: Counter(user.rpartition("@")[2] for user in users))
    for domain in dropped:
        count = accounts[domain]
        has = [f"{count} account{'s' if count > 1 else ''}"] if count else []
        if await _has_mail(client, MailQuery(recipient=f"@{domain}")):
            has.append("waiting mail")
        if has:
            refusals.append(f"smtp.local_domains: {domain} has {' and '.join(has)}; --force removes the domain anyway")
        if len(refusals) == NAMED_MAX:
            break
    return refusals


async def domains_only_in(one: Config, other: Config) -> list[str]:
    """Return the local domains of `one` that `other` lacks."""
    return await asyncio.to_thread(lambda: sorted(_domains(one) - _domains(other)))


def _domains(config: Config) -> set[str]:
    return {canonical_domain(domain) for domain in config.smtp.local_domains}


async def _has_mail(client: SpoolClient, query: MailQuery) -> bool:
    after = 0
    while True:
        part = await client.select(query, after, NUMBER_END, 1, is_search=False)
        if part.messages or part.last_scanned is None:
            return bool(part.messages)
        after = part.last_scanned[1]
