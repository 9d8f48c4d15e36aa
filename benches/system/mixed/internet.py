"""The mail servers of a bulk load's domains. Each has a loopback address of its own."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from typing import Final

from benches.system.realmail.network import SMTP_PORT
from benches.system.realmail.receiver import Arrival, ReceivingSession

LATE_GREETING_S: Final = 6.0  # postscreen's default


class Behaviour(Enum):
    """How a domain's server treats its clients."""

    FAST = auto()
    """It answers at once."""
    SLOW = auto()
    """Each round trip takes 50 to 300 ms."""
    LATE = auto()
    """It is slow, and greets only after `LATE_GREETING_S`."""
    SILENT = auto()
    """It accepts connections, and never greets."""
    DEAD = auto()
    """Requests for a connection get no answer."""


@dataclass(frozen=True, slots=True)
class Domain:
    """A domain with one mail server. `number` is unique within a load."""

    number: int
    behaviour: Behaviour

    @property
    def name(self) -> str:
        return f"{self.behaviour.name.lower()}{self.number}.test"

    @property
    def address(self) -> str:
        return f"127.3.{self.number // 250}.{self.number % 250 + 1}"

    @property
    def takes_mail(self) -> bool:
        return self.behaviour not in (Behaviour.SILENT, Behaviour.DEAD)


async def listen(domains: Iterable[Domain], offers_tls: bool, arrivals: list[Arrival], context: ssl.SSLContext) -> None:
    """Start the servers of `domains`. They end with the process."""
    loop = asyncio.get_running_loop()
    tls = context if offers_tls else None
    for domain in domains:
        address = (domain.address, SMTP_PORT)
        match domain.behaviour:
            case Behaviour.FAST:
                await loop.create_server(partial(ReceivingSession, arrivals, tls), *address)
            case Behaviour.SLOW | Behaviour.LATE:
                trip_s = 0.05 + domain.number % 251 / 1000
                greeting_s = LATE_GREETING_S if domain.behaviour is Behaviour.LATE else 2 * trip_s
                await loop.create_server(partial(SlowSession, arrivals, tls, greeting_s, trip_s), *address)
            case Behaviour.SILENT:
                await loop.create_server(asyncio.Protocol, *address)
            case Behaviour.DEAD:
                # One connection that is never accepted fills the backlog. Linux then drops every further SYN.
                socket.create_server(address, backlog=0).detach()
                socket.create_connection(address).detach()


class SlowSession(ReceivingSession):
    """Greets after `greeting_s`, and answers each group of commands and each final dot after `trip_s`."""

    def __init__(self, arrivals: list[Arrival], tls: ssl.SSLContext | None, greeting_s: float, trip_s: float) -> None:
        super().__init__(arrivals, tls)
        self._greeting_s = greeting_s
        self._trip_s = trip_s
        self._call_later = asyncio.get_running_loop().call_later
        self._timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._timer = self._call_later(self._greeting_s, self._greet, transport)

    def connection_lost(self, error: Exception | None) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def data_received(self, data: bytes) -> None:
        if self._in_data:
            super().data_received(data)
            return
        self._buffer += data
        if self._buffer and self._timer is None:
            self._timer = self._call_later(self._trip_s, self._answer, b"")

    def _take_content(self, replies: list[bytes]) -> bool:
        if super()._take_content(replies):
            self._timer = self._call_later(self._trip_s, self._answer, replies.pop())
        return False  # commands that follow the dot wait for its reply

    def _greet(self, transport: asyncio.BaseTransport) -> None:
        self._timer = None
        super().connection_made(transport)

    def _answer(self, withheld: bytes) -> None:
        self._timer = None
        self._transport.write(withheld)
        super().data_received(b"")
