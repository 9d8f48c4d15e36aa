"""Connects to the host or Unix socket that a route names, trying the host's addresses in order.

For `mx:` routes, see `internet.servers`.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Collection, Coroutine, Iterable, Sequence
from typing import Protocol

from smtpraft.delivery.attempt import LOOKUP_STATUS, DestinationFailed, deferred
from smtpraft.delivery.names import look_up
from smtpraft.delivery.routes import Destination, RouteKind
from smtpraft.delivery.smtp.client import SmtpConnection
from smtpraft.delivery.smtp.first_server import Candidate, Failures, first_session
from smtpraft.delivery.smtp.session import Server, Timeouts, reason
from smtpraft.delivery.tls.client import TlsClient


class ServerSet(Protocol):
    """The servers of one destination, shared by its connections."""

    async def connect(
        self, *, hostname: str, timeouts: Timeouts, tls: TlsClient, avoided: Collection[Server] = ()
    ) -> SmtpConnection:
        """Open a session with the first available server. Those in `avoided` are used only if there is no other.

        Raises:
            DestinationFailed: no server is available. This is always temporary, because a refused session says nothing
                about the mail (Postfix: smtp_skip_5xx_greeting).
        """

    def has_other(self, servers: Collection[Server]) -> bool:
        """True if the destination's last lookup found a server other than `servers`."""

    def failed(self, server: Server) -> None:
        """Record that `server` has failed, so that the others are tried first for a while."""


class Servers:
    """The addresses of one configured host, or a Unix socket."""

    def __init__(self, destination: Destination) -> None:
        self._destination = destination
        self._known: Sequence[Server] = ()
        self._failures = Failures()

    async def connect(
        self, *, hostname: str, timeouts: Timeouts, tls: TlsClient, avoided: Collection[Server] = ()
    ) -> SmtpConnection:
        """As `ServerSet.connect`."""
        self._known = await self._looked_up(timeouts.connect_s)
        lmtp = self._destination.transport is RouteKind.LMTP

        def open_one(candidate: Candidate) -> Coroutine[None, None, SmtpConnection]:
            return SmtpConnection.open(
                candidate.server,
                lmtp=lmtp,
                hostname=hostname,
                timeouts=timeouts,
                tls=tls,
                demand=self._destination.demand,
                login=self._destination.login,
            )

        servers = [server for server in self._known if server not in avoided] or self._known
        if len(servers) == 1:
            return await open_one(Candidate(servers[0]))
        in_turn = _each(Candidate(server) for server in sorted(servers, key=self._failures.__contains__))
        connection, _ = await first_session(in_turn, open_one, self._failures, self._destination)
        return connection

    def has_other(self, servers: Collection[Server]) -> bool:
        """As `ServerSet.has_other`."""
        return any(server not in servers for server in self._known)

    def failed(self, server: Server) -> None:
        """As `ServerSet.failed`."""
        self._failures.add(server)

    async def _looked_up(self, timeout_s: float) -> Sequence[Server]:
        destination = self._destination
        if destination.path:
            return (Server(socket.AF_UNIX, destination.path),)
        if len(self._known) == 1 and self._known[0].host == destination.host:
            return self._known  # an IP address needs no lookup
        try:
            async with asyncio.timeout(timeout_s):
                found = await look_up(destination.host, destination.port)
        except (OSError, TimeoutError) as error:
            text = f"cannot find the address of {destination.site}: {reason(error)}"
            raise DestinationFailed(deferred(LOOKUP_STATUS, text, "connect")) from None
        return list(dict.fromkeys(Server(int(family), str(at[0]), int(at[1])) for family, _, _, _, at in found))


async def _each(candidates: Iterable[Candidate]) -> AsyncIterator[Candidate]:
    for candidate in candidates:
        yield candidate
