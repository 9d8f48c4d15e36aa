"""The route that lists the local domains, and the state of the DNS records that the cluster needs."""

from __future__ import annotations

import asyncio
import itertools
import logging
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import Annotated, Final

from msgspec import Struct

from smtpraft.admin.routes import AccessRole, Handlers, get
from smtpraft.admin.views import choices, doc
from smtpraft.runtime.tasks import Tasks

log = logging.getLogger(__name__)
DOMAINS_MAX: Final = 200
RECORDS_MAX: Final = 500
FRESH_S: Final = 30.0


class DomainView(Struct):
    """A local domain."""

    name: str
    destination: Annotated[str, doc("Where its mail is delivered.")]


class DnsRecordView(Struct):
    """A record that the cluster needs, as `smtpraft dns` lists it."""

    domain: Annotated[str | None, doc("The mail domain that needs it; null for a record of the nodes.")]
    name: str
    type: str
    values: list[str]
    state: Annotated[str, choices("right", "missing", "different", "unknown")]
    purpose: str
    advice: str


class DnsCheckView(Struct):
    """The result of comparing the needed records with the published ones."""

    time: Annotated[float, doc("The end of the check, in seconds since 1970.")]
    records: Annotated[list[DnsRecordView], doc(f"At most {RECORDS_MAX}; those that are not right come first.")] = []
    record_count: int = 0
    problems: Annotated[list[str], doc("Faults besides the records, and what could not be checked.")] = []
    hints: list[str] = []


class DomainsQuery(Struct):
    """The query of the list of domains."""

    check: Annotated[str, choices("1"), doc(f"Begin a check of DNS, unless one ended in the last {FRESH_S:.0f} s.")] = (
        ""
    )


class DomainsView(Struct):
    """The local domains of this node, and the last check of DNS."""

    domains: Annotated[list[DomainView], doc(f"The first {DOMAINS_MAX}.")]
    has_more: bool
    dns: Annotated[DnsCheckView | None, doc("null until the first check has ended.")]
    checking: Annotated[bool, doc("True while a check runs: ask again in a second.")]


class DomainHandlers(Handlers):
    """Lists the domains. DNS is checked only on request, in the background, one check at a time."""

    tag = "look"

    def __init__(
        self, domains: Callable[[], Iterable[DomainView]], check_dns: Callable[[], Awaitable[DnsCheckView]]
    ) -> None:
        self._domains = domains
        self._check_dns = check_dns
        self._dns: DnsCheckView | None = None
        self._checked_at = -FRESH_S
        self._tasks = Tasks(log, vital=False)
        self._checking: asyncio.Task[None] | None = None

    @get("/v1/domains", AccessRole.READ, needs_settings=True)
    async def get_domains(self, query: DomainsQuery) -> DomainsView:
        """List the local domains and the state of their DNS records."""
        if query.check and self._checking is None and time.monotonic() - self._checked_at >= FRESH_S:
            self._checking = self._tasks.start(self._check(), "dns-check")
        domains = list(itertools.islice(self._domains(), DOMAINS_MAX + 1))
        return DomainsView(domains[:DOMAINS_MAX], len(domains) > DOMAINS_MAX, self._dns, self._checking is not None)

    async def close(self) -> None:
        """Stop a check that is under way."""
        if self._checking is not None:
            self._checking.cancel()
            await asyncio.wait([self._checking])

    async def _check(self) -> None:
        try:
            self._dns = await self._check_dns()
        finally:
            self._checking, self._checked_at = None, time.monotonic()
