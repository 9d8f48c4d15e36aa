"""Admission of connections: the limits on their number, and the list of a server's open sessions."""

import asyncio
from collections.abc import Callable
from typing import Final, Protocol

from smtpraft.config import SmtpSettings
from smtpraft.smtp.policy import IpAddress, client_key
from smtpraft.smtp.state import Client
from smtpraft.smtp.statistics import SmtpStatistics

STRESS_PERCENT: Final = 80  # of `max_connections`; from there on idle clients time out in seconds, not minutes


class OpenSession(Protocol):
    """The parts of a session that its server uses. `ClientConnection` documents them."""

    loop: asyncio.AbstractEventLoop
    session: Client
    listener: str

    def drain(self) -> None: ...

    def abandon(self) -> None: ...

    def check_time(self, now: float, stressed: bool) -> None: ...


class Counts(Protocol):
    """The numbers of open connections to which the limits apply. A client is identified by its `client_key`."""

    def add(self, client: int) -> None:
        """Count a new connection."""

    def remove(self, client: int) -> None:
        """Stop counting a connection."""

    def total(self) -> int:
        """Return the number of all connections."""

    def of(self, client: int) -> int:
        """Return the number of one client's connections."""


class LocalCounts:
    """The `Counts` of a single process."""

    def __init__(self) -> None:
        self._total = 0
        self._by_client: dict[int, int] = {}

    def add(self, client: int) -> None:
        self._total += 1
        self._by_client[client] = self._by_client.get(client, 0) + 1

    def remove(self, client: int) -> None:
        self._total -= 1
        if left := self._by_client.pop(client) - 1:
            self._by_client[client] = left

    def total(self) -> int:
        return self._total

    def of(self, client: int) -> int:
        return self._by_client.get(client, 0)


class ConnectionAdmission:
    """Admits or denies each new connection, and tracks the admitted sessions until they close."""

    def __init__(self, counts: Counts, statistics: SmtpStatistics, is_banned: Callable[[str], bool]) -> None:
        self.sessions: dict[OpenSession, int] = {}
        """The open sessions, each with its client's key."""
        self._counts = counts
        self._statistics = statistics
        self._is_banned = is_banned
        self._all_closed = asyncio.Event()

    def ban_reply(self, address: IpAddress | None, settings: SmtpSettings) -> str:
        """Return the reply that denies a connection to a submission port if the client is banned, else ""."""
        if address is not None and self._is_banned(str(address)):
            return self.deny("banned", f"421 4.7.0 {settings.hostname} Error: too many failed logins, come back later")
        return ""

    def admit(self, session: OpenSession, address: IpAddress | None, settings: SmtpSettings) -> str:
        """Register a session and return "", or return the reply that denies its connection."""
        key, hostname = client_key(address), settings.hostname
        if self._counts.total() >= settings.max_connections:
            return self.deny("total", f"421 4.3.2 {hostname} Error: too many connections")
        if self._counts.of(key) >= settings.max_connections_per_client:
            return self.deny("client", f"421 4.7.0 {hostname} Error: too many connections from your address")
        self.sessions[session] = key
        self._counts.add(key)
        self._statistics.connections += 1
        return ""

    def deny(self, reason: str, reply: str) -> str:
        """Count a denied connection, and return `reply`."""
        self._statistics.connections_denied[reason] += 1
        self._statistics.messages_rejected["connect", 421] += 1
        return reply

    def forget(self, session: OpenSession) -> None:
        """Unregister a session that has ended and whose connection is closed."""
        self._counts.remove(self.sessions.pop(session))
        self._statistics.connections -= 1
        if not self.sessions:
            self._all_closed.set()

    def is_stressed(self, settings: SmtpSettings) -> bool:
        """True if the number of connections is close to its limit."""
        return self._counts.total() * 100 >= settings.max_connections * STRESS_PERCENT

    async def wait_all_closed(self) -> None:
        """Wait until no session is open."""
        if self.sessions:
            self._all_closed.clear()
            await self._all_closed.wait()
