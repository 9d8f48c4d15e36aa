"""Limit the connections to an HTTP port: their number, the time for a request to arrive, and their time on the loop.

    socket ── TLS, if configured ── ConnectionLimiter ── aiohttp

Each connection takes a file descriptor, and a node without free descriptors cannot accept mail. So the port has a fixed
number of slots. A new connection always gets one: if necessary, the oldest connection of the address with the most
connections is closed. Only a connection on which an authorized request is being answered is exempt. So clients without
credentials cannot lock out a probe or an operator, whatever they send or withhold. The Unix socket has no limiter.
"""

import asyncio
import logging
import resource
from collections.abc import Callable, Iterable
from typing import Any, Final, cast

from smtpraft.runtime.turns import LoopBudget

log = logging.getLogger("smtpraft.admin.gate")

REQUEST_S: Final = 10.0  # from the connect, or from the first byte of a later request, to the end of the body
CONNECTIONS_MAX: Final = 256
SHARE: Final = 8  # a port may use at most 1/SHARE of all file descriptors
EXEMPT_PERCENT: Final = 75  # of the slots; the others remain for probes
SLICE_BYTES: Final = 2 * 1024  # parsed at a time: this many bytes of tiny chunks take half a millisecond
AUTHORIZED_SLICE_BYTES: Final = 16 * 1024
LOG_EVERY_S: Final = 60.0


def connections_max(wanted: int = CONNECTIONS_MAX) -> int:
    """Return how many connections a port may have, given the limit on open files."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return wanted if soft == resource.RLIM_INFINITY else min(wanted, max(8, soft // SHARE))


class Slots:
    """The open connections of one listener."""

    def __init__(self, name: str = "admin", wanted: int = CONNECTIONS_MAX) -> None:
        """`name` is for the log. For `wanted`, see `connections_max`."""
        self._wanted = wanted
        self._closable: dict[str, dict[ConnectionLimiter, None]] = {}  # by client address; the longest unused first
        self._exempt: set[ConnectionLimiter] = set()
        self._count = 0
        self._full = _RareLog(logging.WARNING, f"{name} port is full, its oldest connections are closed")
        self._slow = _RareLog(logging.INFO, f"{name} connections closed, no complete request came in time")

    def __len__(self) -> int:
        return self._count

    def add(self, limiter: ConnectionLimiter) -> None:
        """Count a new connection, and close another if there are too many."""
        self._count += 1
        self._closable.setdefault(limiter.client, {})[limiter] = None
        if self._count > connections_max(self._wanted):
            most = max(self._closable.values(), key=len)
            oldest = next(iter(most))
            self._full.count(oldest.client)
            oldest.abort()

    def remove(self, limiter: ConnectionLimiter) -> None:
        """Free the slot of a connection, if it has one."""
        self._count -= self._take_out(limiter)

    def renew(self, limiter: ConnectionLimiter, *, exempt: bool) -> None:
        """Make a connection the last to be closed; with `exempt`, protect it if `EXEMPT_PERCENT` allows."""
        if not self._take_out(limiter):
            return
        if exempt and len(self._exempt) < connections_max(self._wanted) * EXEMPT_PERCENT // 100:
            self._exempt.add(limiter)
        else:
            self._closable.setdefault(limiter.client, {})[limiter] = None

    def close_slow(self, limiter: ConnectionLimiter) -> None:
        """Close a connection whose request is overdue."""
        self._slow.count(limiter.client)
        limiter.abort()

    def close_silent(self) -> None:
        """Close the connections that have not been passed to the HTTP server yet."""
        for limiter in [limiter for limiters in self._closable.values() for limiter in limiters if limiter.is_silent]:
            limiter.abort()

    def _take_out(self, limiter: ConnectionLimiter) -> bool:
        if limiter in self._exempt:
            self._exempt.remove(limiter)
            return True
        limiters = self._closable.get(limiter.client, {})
        if limiter not in limiters:
            return False
        del limiters[limiter]
        if not limiters:
            del self._closable[limiter.client]
        return True


class _RareLog:
    """Logs an event at most once a minute, with the number of events since its last line."""

    def __init__(self, level: int, text: str) -> None:
        self._level = level
        self._text = text
        self._count = 0
        self._next_at = float("-inf")

    def count(self, client: str) -> None:
        self._count += 1
        now = asyncio.get_running_loop().time()
        if now >= self._next_at:
            log.log(self._level, "%s: count=%d client=%s", self._text, self._count, client)
            self._count, self._next_at = 0, now + LOG_EVERY_S


class ConnectionLimiter(asyncio.Transport, asyncio.Protocol):
    """One connection. It acts as the protocol of the socket, and as the transport of the protocol made by `http()`.

    The HTTP server reports each request with `request_began`, `request_received` and `request_answered`.
    """

    def __init__(self, slots: Slots, turns: LoopBudget, http: Callable[[], asyncio.Protocol]) -> None:
        super().__init__()
        self.client = ""
        self._loop = asyncio.get_running_loop()
        self._slots = slots
        self._turns = turns
        self._make_http = http
        self._http: asyncio.Protocol | None = None
        self._transport: asyncio.Transport
        self._deadline: asyncio.TimerHandle | None = None
        self._unread = bytearray()  # the transport is paused while there is any
        self._is_in_request = False
        self._is_authorized = False
        self._is_answering = False
        self._is_uploading = False
        self._is_scheduled = False
        self._is_paused = False
        self._is_writing_paused = False

    @property
    def is_silent(self) -> bool:
        """True if no byte of a request has been parsed yet."""
        return self._http is None

    # Called by the HTTP server.

    def request_began(self) -> None:
        """Record that the head of a request has been read."""
        self._is_in_request = True
        self._start_deadline()

    def request_authorized(self) -> None:
        """Record that the request requires credentials and has valid ones."""
        self._is_authorized = True
        self._slots.renew(self, exempt=self._is_answering)

    def upload_began(self) -> None:
        """Record that the handler of an authorized request reads the body itself, and limits the time for that."""
        self._is_uploading = True
        self._stop_deadline()
        self._slots.renew(self, exempt=True)

    def request_received(self) -> None:
        """Record that the body is complete. For a refused request, this may follow the response."""
        self._stop_deadline()
        if self._is_in_request:
            self._is_answering = True
            self._slots.renew(self, exempt=self._is_authorized)

    def request_answered(self) -> None:
        """Record that the handler has returned."""
        self._is_in_request = self._is_authorized = self._is_answering = self._is_uploading = False
        self._slots.renew(self, exempt=False)
        if self._unread:
            self._parse_soon()

    def _start_deadline(self) -> None:
        if self._deadline is None and not self._is_uploading and not self._transport.is_closing():
            self._deadline = self._loop.call_later(REQUEST_S, self._slots.close_slow, self)

    def _stop_deadline(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None

    # The protocol of the transport.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Take a slot. With TLS this is called before the handshake."""
        self._transport = cast(asyncio.Transport, transport)
        peer = transport.get_extra_info("peername")
        self.client = peer[0] if peer else "unknown"
        self._start_deadline()
        self._slots.add(self)

    def data_received(self, data: bytes) -> None:
        """Buffer `data` and parse a slice if possible. Reading is paused until the buffer is empty."""
        self._unread += data
        if not self._is_scheduled:
            self._parse()
        if self._unread and not self._transport.is_closing():
            self._transport.pause_reading()

    def _parse(self) -> None:
        """Give the HTTP server one slice per pass of the loop. Pipelined requests wait here unparsed."""
        self._is_scheduled = False
        if self._is_paused or self._is_writing_paused or self._is_answering or self._transport.is_closing():
            return
        if not self._unread:
            return
        if self._turns.is_spent:
            self._is_scheduled = True
            self._turns.wait(self._parse, had_turn=not self.is_silent and self._deadline is not None)
            return
        self._turns.begin()
        self._start_deadline()
        if self._http is None:
            self._http = self._make_http()
            self._http.connection_made(self)
        data = bytes(self._unread[: AUTHORIZED_SLICE_BYTES if self._is_authorized else SLICE_BYTES])
        del self._unread[: len(data)]
        # The order lets the handler run before the next slice, which is larger once it has authorized the request;
        # and it lets new input find no slice scheduled, so that reading need not pause again.
        self._http.data_received(data)
        self._parse_soon()
        if not self._unread and not self._transport.is_closing():
            self._transport.resume_reading()
        self._turns.end()

    def _parse_soon(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._parse)

    def connection_lost(self, exc: Exception | None) -> None:
        """Free the slot."""
        self._stop_deadline()
        self._slots.remove(self)
        self._unread.clear()
        http, self._http = self._http, None
        if http is not None:
            http.connection_lost(exc)

    def pause_writing(self) -> None:
        """Stop parsing requests while the client does not read its responses."""
        self._is_writing_paused = True
        if self._http is not None:
            self._http.pause_writing()

    def resume_writing(self) -> None:
        """Continue parsing requests."""
        self._is_writing_paused = False
        self._parse_soon()
        if self._http is not None:
            self._http.resume_writing()

    # The transport of the HTTP server.

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Send `data`."""
        self._transport.write(data)

    def writelines(self, list_of_data: Iterable[bytes | bytearray | memoryview]) -> None:
        """Send each of the buffers."""
        self._transport.writelines(list_of_data)

    def pause_reading(self) -> None:
        """Pass no input to the HTTP server until `resume_reading`."""
        self._is_paused = True

    def resume_reading(self) -> None:
        """Pass input to the HTTP server again."""
        self._is_paused = False
        if self._unread:
            self._parse_soon()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return information from the underlying transport."""
        return self._transport.get_extra_info(name, default)

    def get_write_buffer_size(self) -> int:
        """Return how many bytes the kernel has not taken yet."""
        return self._transport.get_write_buffer_size()

    def is_closing(self) -> bool:
        """True if the connection is closed, or about to be."""
        return self._transport.is_closing()

    def close(self) -> None:
        """Close once all output is sent. The slot stays in use until then."""
        self._transport.close()

    def abort(self) -> None:
        """Close the connection at once and free its slot."""
        self._stop_deadline()
        self._slots.remove(self)
        self._transport.abort()
