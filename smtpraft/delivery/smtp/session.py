"""An SMTP or LMTP client session: connecting, greeting, EHLO, TLS and login, then sending commands and reading replies.

    smtp://    connect  220  EHLO  STARTTLS  220  handshake  EHLO  [AUTH]      (RFC 3207)
    smtps://   connect  handshake  220  EHLO  [AUTH]                           (RFC 8314)

The TLS requirements are met before any login or mail is sent. If opportunistic TLS fails, we reconnect to the same
server at once without it. The next session tries TLS again, unless the failure was a lasting one (`TlsClient`).
If a connection fails after we offered to resume a TLS session, we first reconnect with a full handshake.

Mail transactions are in `client`.
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
import socket
from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Final, NamedTuple, Self, cast

from smtpraft.config import ConfigError
from smtpraft.delivery import laststep
from smtpraft.delivery.attempt import (
    CONNECT_STATUS,
    TEXT_CHARS_MAX,
    Answer,
    Concern,
    DestinationFailed,
    Reply,
    Verdict,
    deferred,
    gone,
)
from smtpraft.delivery.internet.sites import SiteSlots
from smtpraft.delivery.smtp.login import AUTH, REFUSED_STATUS, Login, log_in
from smtpraft.delivery.smtp.source import ANY_SOURCE, SourceAddresses
from smtpraft.delivery.tls.client import SUCCESS, TlsClient
from smtpraft.delivery.tls.demand import PLAIN, PLAIN_TEXT, PROOFS, TlsDemand, Use
from smtpraft.delivery.tls.failure import NOT_OFFERED, ResumptionFailed, TlsFailed
from smtpraft.delivery.tls.layer import ClientLayer
from smtpraft.runtime import sockets

log = logging.getLogger(__name__)

STARTTLS: Final = "STARTTLS"
REPLIES_AHEAD_MAX: Final = 1000  # limits the buffering of unsolicited replies
REPLY_LINE_BYTES_MAX: Final = 2048  # longer lines are truncated; RFC 5321 §4.5.3.1.5 requires 512
REPLY_BYTES_MAX: Final = 64 * 1024
REPLY_LINES_MAX: Final = 500
LINES_AT_ONCE_MAX: Final = 5000  # per read: 50 for each recipient of a transaction
UNREAD_CHARS_MAX: Final = 1024 * 1024  # all unread replies together
REPLIES_CACHED_MAX: Final = 8
NAME_CHARS_MAX: Final = 255  # RFC 5321 §4.5.3.1.2

_REPLY_LINE: Final = re.compile(rb"([2-5][0-9][0-9])(?:([ \t-])(.*))?", re.DOTALL)


class OutgoingSession(asyncio.Protocol):
    """A client session. Create it with `open`, and end it with `quit` or `abort`.

    It is driven either by one coroutine at a time, or by the `on_event` callback.
    """

    def __init__(self, server: Server, *, lmtp: bool, timeouts: Timeouts) -> None:
        self._lmtp = lmtp
        self.extensions = Extensions()
        self.security = PLAIN_TEXT
        """The TLS level, for the log and the trace: "TLSv1.3 dane", "TLSv1.3 unverified", "plain"."""
        self._failed_tls: TlsClient | None = None
        """Set if this session is in plain text because TLS failed, rather than because it was not offered."""
        self._ehlo_deferral: Reply | None = None
        """Set if this session has no extensions because EHLO failed temporarily."""
        self.greeted_by = ""
        """The name in the server's greeting."""
        self.host = ""
        """The MX host name, if there is one. Set by the caller."""
        self.preferred: Collection[Server] = ()
        """The servers with a better MX preference than this one. Set by the caller."""
        self.site: SiteSlots | None = None
        """The site whose limit this connection counts against, if any. The owner frees the slot on closing."""
        self.server = server
        self.peer = str(server)
        self.timeouts = timeouts
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        """The transport to write to: the socket's, or the TLS layer on it."""
        self._socket: asyncio.Transport | None = None
        self._fd = -1
        """The descriptor of `_socket`. Inside TLS, only whole records may be written to it."""
        self._layer: ClientLayer | None = None
        self._has_offered_session = False
        self._parser = ReplyParser()
        self.replies: deque[Reply] = deque()
        self._uncounted_bytes = 0
        """Received since the size of `replies` was last checked."""
        self._waiter: asyncio.Future[None] | None = None
        self._wanted = 0
        self._patience_s = 0.0
        self._deadline = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0
        self._paused = False
        self._broken = ""
        self.lost: asyncio.Future[None] | None = None
        """A future that the owner of an idle connection sets. It completes when the server replies or disconnects."""
        self.on_event: Callable[[], None] | None = None
        """An alternative to a waiting coroutine: called on a reply, a disconnect or a timeout."""
        self.on_late: Callable[[], bool] | None = None
        """With `on_event`: called on a timeout. To keep waiting, it calls `expect` again and returns True."""

    # --- Opening and closing

    @classmethod
    async def open(
        cls,
        server: Server,
        *,
        lmtp: bool,
        hostname: str,
        timeouts: Timeouts,
        tls: TlsClient,
        demand: TlsDemand = PLAIN,
        login: Login | None = None,
        source: SourceAddresses = ANY_SOURCE,
    ) -> Self:
        """Connect, send EHLO as `hostname`, set up TLS as `demand` says, and log in. A `login` needs required TLS.

        Raises:
            DestinationFailed: the connection, the greeting, EHLO, required TLS or the login failed.
        """
        assert login is None or demand.use is Use.REQUIRED
        password = await _password(login)
        if tls.failed_at or not tls.offered:
            demand = tls.demand(str(server), demand)
        session = await cls._connected(server, lmtp=lmtp, timeouts=timeouts, source=source)
        try:
            await session._begin(hostname.encode("ascii"), tls, demand)
            if login is not None:
                if session._ehlo_deferral is not None:
                    raise session._refused(session._ehlo_deferral, "EHLO")
                await log_in(login, password, session.extensions.auth, session._ask, session.peer)
        except TlsFailed as failure:
            session.abort()
            tls.results[failure.result] += 1
            if demand.use is Use.REQUIRED:
                text = f"{server}: TLS is required{_by(demand)}, but {failure.text}"[:TEXT_CHARS_MAX]
                raise DestinationFailed(deferred(failure.status, text, STARTTLS)) from None
            session = await cls.open(server, lmtp=lmtp, hostname=hostname, timeouts=timeouts, tls=tls, source=source)
            session._failed_tls = tls
            if failure.is_lasting:
                tls.failed(session.peer)
            log.info("mail goes without TLS server=%s reason=%r", server, failure.text)
        except ResumptionFailed as failure:
            session.abort()
            log.info("TLS session not resumed, connecting again server=%s reason=%r", server, str(failure))
            return await cls.open(
                server,
                lmtp=lmtp,
                hostname=hostname,
                timeouts=timeouts,
                tls=tls,
                demand=demand,
                login=login,
                source=source,
            )
        except DestinationFailed:
            session.quit()  # RFC 5321 §4.1.1.10: also after a refusal
            raise
        except BaseException:
            session.abort()
            raise
        if session.security == PLAIN_TEXT and tls.failed_at and tls.has_failed(session.peer):
            session._failed_tls = tls
        return session

    @classmethod
    async def _connected(cls, server: Server, *, lmtp: bool, timeouts: Timeouts, source: SourceAddresses) -> Self:
        session = cls(server, lmtp=lmtp, timeouts=timeouts)
        local = None
        try:
            async with asyncio.timeout(timeouts.connect_s):
                if server.family == socket.AF_UNIX:
                    await session._loop.create_unix_connection(lambda: session, server.host)
                else:
                    local = None if lmtp else source.local_address(server.host)
                    await session._loop.create_connection(
                        lambda: session, server.host, server.port, family=server.family, local_addr=local
                    )
        except (OSError, TimeoutError) as error:
            text = f"connect to {server}{f' from {local[0]}' if local else ''}: {reason(error)}"
            raise DestinationFailed(deferred(CONNECT_STATUS, text, "connect")) from None
        return session

    async def _begin(self, hostname: bytes, tls: TlsClient, demand: TlsDemand) -> None:
        try:
            await self._greet(hostname, tls, demand)
        except (TlsFailed, DestinationFailed) as error:
            if not self._has_offered_session:
                raise
            tls.sessions.failed(self.peer, demand)
            raise ResumptionFailed(str(error)) from None
        if self._layer is not None:
            tls.sessions.keep(self.peer, demand, self._layer)

    async def _greet(self, hostname: bytes, tls: TlsClient, demand: TlsDemand) -> None:
        if demand.implicit:
            await self._secure(tls, demand)
        reply = await self._hello("connect", b"")
        if not reply.is_positive:
            raise self._refused(reply, "connect")
        self.greeted_by = reply.text[:NAME_CHARS_MAX].partition("\n")[0].partition(" ")[0]
        await self._say_hello(hostname)
        if demand.use is Use.NEVER or demand.implicit:
            return
        if self.extensions.starttls:
            await self._start_tls(hostname, tls, demand)
        elif demand.use is Use.REQUIRED:
            if self._ehlo_deferral is not None:
                raise self._refused(self._ehlo_deferral, "EHLO")
            self.quit()
            raise TlsFailed("it does not offer STARTTLS", NOT_OFFERED)
        else:
            tls.results[NOT_OFFERED] += 1

    async def _start_tls(self, hostname: bytes, tls: TlsClient, demand: TlsDemand) -> None:
        reply = await self._ask(b"STARTTLS\r\n")
        if reply is None:
            raise TlsFailed(f"{self._why} while waiting for the answer to STARTTLS", is_lasting=False)
        if not reply.is_positive:
            self.quit()
            text = f"it answered STARTTLS with {reply.code} {reply.text[:TEXT_CHARS_MAX]}"
            raise TlsFailed(text, is_lasting=reply.code >= 500)
        await self._secure(tls, demand)
        try:
            await self._say_hello(hostname)  # RFC 3207 §4.2: the earlier EHLO reply is void
        except DestinationFailed as error:
            if error.answer.code:
                raise
            # Some servers reject a handshake this way.
            raise TlsFailed(f"{self._why} after the TLS handshake", is_lasting=False) from None

    async def _secure(self, tls: TlsClient, demand: TlsDemand) -> None:
        """Do the TLS handshake, and discard all state from before it."""
        assert self._socket is not None
        if self.replies or not self._parser.is_empty:
            # An attacker could have injected this data, to have it taken for replies inside TLS.
            raise TlsFailed("it sent clear text where the TLS handshake begins")
        self.extensions = Extensions()
        self._parser = ReplyParser()
        offer = tls.sessions.find(self.peer, demand)
        self._has_offered_session = offer is not None
        layer = await tls.secure(self._socket, self, demand, self.timeouts.connect_s, offer)
        self._transport = self._layer = layer
        self.security = f"{layer.version} {PROOFS[demand.check]}"
        tls.results[SUCCESS] += 1

    async def _say_hello(self, hostname: bytes) -> None:
        hello = "LHLO" if self._lmtp else "EHLO"
        reply = await self._hello(hello, hello.encode() + b" " + hostname + b"\r\n")
        if reply.is_positive:
            self.extensions = Extensions.parse(reply)
            return
        if self._lmtp or reply.code == 421:
            raise self._refused(reply, hello)
        helo = b"HELO " + hostname + b"\r\n"
        if reply.code >= 500:  # RFC 5321 §3.2: fall back to HELO
            reply = await self._hello("HELO", helo)
            if not reply.is_positive:
                raise self._refused(reply, "HELO")
            return
        # Postfix falls back after a 4yz too, so a server or firewall that never takes EHLO goes unnoticed.
        self._ehlo_deferral = reply
        fallback = await self._ask(helo)
        if fallback is None or not fallback.is_positive:
            raise self._refused(reply, hello)

    async def _hello(self, command: str, data: bytes) -> Reply:
        reply = await self._ask(data)
        if reply is None:
            text = f"{self.peer}: {self._why} while waiting for the answer to {command}"
            raise DestinationFailed(gone(text, command))
        return reply

    async def _ask(self, data: bytes) -> Reply | None:
        return await self._command(data, self.timeouts.command_s)

    def _refused(self, reply: Reply, command: str) -> DestinationFailed:
        text = f"{self.peer} refused to talk to us: {reply.code} {reply.text}"[:TEXT_CHARS_MAX]
        return DestinationFailed(Answer(Verdict.DEFERRED, reply.code, "4.3.2", text, command, Concern.SESSION))

    def refuse_stray_lines(self) -> None:
        """From now on, end the session at a line of text between replies.

        Call it before sending commands behind a final dot. Such a line may be the server's answer to the dot, and the
        next command's 250 would then count as a delivery.
        """
        self._parser.is_strict = True

    def quit(self) -> None:
        """Send QUIT and close, without waiting for the reply."""
        self.write(b"QUIT\r\n")
        self._close("closed")

    def abort(self) -> None:
        """Drop the connection: what was not yet handed to the kernel is not sent."""
        self._broken = self._broken or "closed"
        if self._transport is not None:
            self._transport.abort()

    def _close(self, why: str) -> None:
        self._broken = self._broken or why
        if self._transport is not None:
            self._transport.close()

    # --- Bytes in and out

    @property
    def is_broken(self) -> bool:
        return self._broken != ""

    @property
    def is_secure(self) -> bool:
        """True if the connection has TLS."""
        return self._layer is not None

    def sealed(self, data: bytes) -> bytes:
        """Return `data` as it must be written to the socket, or b"" if the connection is closed.

        Inside TLS that is a single record, and nothing else is sent until `unseal`.
        """
        return data if self._layer is None else self._layer.seal(data)

    def unseal(self) -> None:
        """Allow other writes again, after the result of `sealed` has been written."""
        if self._layer is not None:
            self._layer.unseal()

    def write_dot(self, data: bytes, may_complete: Callable[[], bool]) -> int | None:
        """Check the lease, and write `data`, which holds a final dot, to the kernel. Every final dot is sent here.

        `data` is the result of `sealed`. Return None if `may_complete` returns False, otherwise the number of bytes
        written: 0 if the socket buffer is full, or if this process was paused after the check (`laststep`). Nothing is
        buffered in the transport, unless it has no descriptor; then it gets all of `data` if its buffer is empty.
        """
        assert self._socket is not None
        deadline = laststep.deadline()
        if not may_complete():
            return None
        if self._fd >= 0:
            return laststep.write(self._socket, self._fd, data, deadline)
        if self._socket.is_closing() or self._socket.get_write_buffer_size():
            return 0
        self._socket.write(data)
        return len(data)

    def write(self, data: bytes | memoryview) -> None:
        """Write `data`. The transport buffers what the kernel does not take."""
        if data and self._transport is not None and not self._broken:
            self._transport.write(data)

    async def _command(self, data: bytes, timeout_s: float) -> Reply | None:
        self.write(data)
        replies = await self._answers(1, timeout_s)
        return replies[0] if replies else None

    async def _answers(self, count: int, timeout_s: float) -> list[Reply]:
        """Wait for `count` replies, up to `timeout_s` for each. Return fewer if the session ends or times out."""
        self._patience_s = timeout_s
        self._deadline = self._loop.time() + timeout_s
        self._wanted = count
        while not self._complete():
            await self._wait()
        replies = [self.replies.popleft() for _ in range(min(count, len(self.replies)))]
        if replies and replies[-1].code == 421:  # RFC 5321 §3.8: the server closes
            self._close("connection closed by the server (421)")
        if len(replies) < count and self._parser.stray:
            return []  # the skipped line may have been a reply, so the others cannot be matched to their commands
        return replies

    def _complete(self) -> bool:
        if self._broken or len(self.replies) >= self._wanted:
            return True
        return bool(self.replies) and self.replies[-1].code == 421

    async def _flushed(self, timeout_s: float) -> None:
        """Wait until the kernel has taken all data, or the server replies or disconnects."""
        self._patience_s = timeout_s
        self._deadline = self._loop.time() + timeout_s
        self._wanted = 1
        while self._paused and not self._complete():
            await self._wait()

    def expect(self, timeout_s: float) -> None:
        """Set the timeout for the next reply and each one after it. A timeout breaks the connection."""
        self._patience_s = timeout_s
        self._deadline = self._loop.time() + timeout_s
        self._watch()

    def _watch(self) -> None:
        # One timer serves many waits: it checks the deadline when it fires, and is reset only for an earlier one.
        if self._timer is None or self._deadline < self._timer_at:
            self._set_timer(self._deadline)

    async def _wait(self) -> None:
        """Wait for a reply, a disconnect or a drained buffer. At the deadline, the connection is broken."""
        self._watch()
        self._waiter = self._loop.create_future()
        try:
            await self._waiter
        finally:
            self._waiter = None

    def _set_timer(self, at: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = at
        self._timer = self._loop.call_at(at, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        if self._waiter is None and self.on_event is None:
            return
        if self._loop.time() < self._deadline:
            self._set_timer(self._deadline)
            return
        if self.on_late is not None and self.on_late():
            return
        self._break("timed out")
        self.abort()

    @property
    def _why(self) -> str:
        why = self._broken or "lost connection"
        if stray := self._parser.stray:
            return f"{why} (protocol error, reply line without a code: {stray!a})"
        return why

    def _break(self, why: str) -> None:
        self._broken = self._broken or why
        self._wake()

    def _wake(self) -> None:
        if self.on_event is not None:
            self.on_event()
            return
        waiter = self._waiter if self._waiter is not None else self.lost
        if waiter is not None and not waiter.done():
            waiter.set_result(None)

    # --- asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = self._socket = cast(asyncio.Transport, transport)
        self._fd = sockets.descriptor(transport)
        # With a limit of 0, `pause_writing` is called whenever the kernel does not take a whole write.
        self._transport.set_write_buffer_limits(high=0)

    def data_received(self, data: bytes) -> None:
        try:
            replies = self._parser.feed(data)
        except MalformedReply as error:
            self._break(f"protocol error, {error}")
            self.abort()
            return
        self.replies.extend(replies)
        self._uncounted_bytes += len(data)
        if len(self.replies) > REPLIES_AHEAD_MAX:
            self._break("protocol error, replies to nothing")
            self.abort()
        elif self._uncounted_bytes > REPLY_BYTES_MAX and self._count_unread() > UNREAD_CHARS_MAX:
            self._break(f"protocol error, more than {UNREAD_CHARS_MAX} characters of replies at once")
            self.abort()
        elif replies:  # only a complete reply moves the deadline: a trickle of bytes must not hold the session
            self._deadline = self._loop.time() + self._patience_s
            if self._waiter is None or self._complete():
                self._wake()

    def _count_unread(self) -> int:
        self._uncounted_bytes = 0
        return sum(len(reply.text) for reply in self.replies)

    def eof_received(self) -> bool:
        self._break("lost connection")
        return False

    def connection_lost(self, error: Exception | None) -> None:
        self._break("lost connection")
        self._paused = False
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def pause_writing(self) -> None:
        self._paused = True

    def resume_writing(self) -> None:
        self._paused = False
        self._wake()


async def _password(login: Login | None) -> bytes:
    if login is None:
        return b""
    try:
        return await asyncio.get_running_loop().run_in_executor(None, login.read)
    except ConfigError as error:
        raise DestinationFailed(deferred(REFUSED_STATUS, f"cannot log in: {error}", AUTH)) from None


def _by(demand: TlsDemand) -> str:
    return f" ({demand.source})" if demand.source else ""


class Server(NamedTuple):
    """One address of a destination: an IP address and port, or the path of a Unix socket."""

    family: int
    host: str
    port: int = 0

    def __str__(self) -> str:
        if self.family == socket.AF_UNIX:
            return self.host
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


@dataclass(frozen=True, slots=True)
class Timeouts:
    """The timeouts of RFC 5321 §4.5.3.2, scaled to the command timeout (300 s there). Each applies to one reply."""

    connect_s: float
    command_s: float

    @property
    def data_s(self) -> float:
        """The timeout from DATA to 354: 2 minutes by default."""
        return self.command_s * 2 / 5

    @property
    def block_s(self) -> float:
        """The timeout for sending one block of text: 3 minutes by default."""
        return self.command_s * 3 / 5

    @property
    def dot_s(self) -> float:
        """The timeout from the final dot to its reply: 10 minutes by default. A shorter one causes duplicates (RFC
        1047).
        """
        return self.command_s * 2


def reason(error: OSError | TimeoutError) -> str:
    """Return why connecting failed, in a few words."""
    if isinstance(error, socket.gaierror) or not error.errno:
        return "timed out" if isinstance(error, TimeoutError) else str(error.strerror or error)
    return os.strerror(error.errno)


class MalformedReply(ValueError):
    """The server sent something that is not a valid reply, or is too long."""


class ReplyParser:
    """An incremental parser of replies: 3DIGIT "-" text CRLF … 3DIGIT " " text CRLF (RFC 5321 §4.2).

    A line without a code does not end the session, as in Postfix. Inside a reply it is part of the text, and between
    replies it is skipped. Either way it counts against the limits of a reply.
    """

    def __init__(self) -> None:
        self._rest = b""
        self._lines: list[bytes] = []
        self._line_count = 0
        self._size = 0
        self._code = b""
        """The code of the current reply's first line."""
        self._has_bare_line = False
        self.stray = b""
        """The start of the last line of text that was skipped between replies, if any."""
        self.is_strict = False
        """True if a line of text between replies is an error."""
        self._cached: dict[bytes, Reply] = {}
        """A cache of single-line replies: a server sends the same ones for each MAIL, RCPT and DATA."""

    @property
    def is_empty(self) -> bool:
        """True if no reply is partly received."""
        return not self._rest and not self._lines

    def feed(self, data: bytes) -> list[Reply]:
        """Return the replies that `data` completes.

        Raises:
            MalformedReply: the data is invalid, and the connection must be closed.
        """
        if len(data) > LINES_AT_ONCE_MAX and data.count(b"\n") > LINES_AT_ONCE_MAX:
            raise MalformedReply(f"more than {LINES_AT_ONCE_MAX} reply lines at once")
        if self._rest:
            data = self._rest + data
        replies: list[Reply] = []
        start = 0
        while (end := data.find(b"\n", start)) >= 0:
            # A bare LF is accepted as a line end. That is safe, because replies are only read, never passed on.
            line = data[start : end - 1] if end > start and data[end - 1] == 0x0D else data[start:end]
            start = end + 1
            reply = self._cached.get(line) if not self._line_count else None
            if reply is None:
                reply = self._line(line)
            if reply is not None:
                replies.append(reply)
        self._rest = data[start : start + REPLY_LINE_BYTES_MAX]
        if len(self._rest) == REPLY_LINE_BYTES_MAX and _REPLY_LINE.fullmatch(self._rest) is None:
            raise MalformedReply(f"reply line without a code: {self._rest[:80]!a}")
        return replies

    def _line(self, line: bytes) -> Reply | None:
        match = _REPLY_LINE.fullmatch(line)
        # Truncated: failing on a long 250 would cause a duplicate.
        text = (line if match is None else match[3] or b"")[:REPLY_LINE_BYTES_MAX]
        self._size += len(text) + 4
        self._line_count += 1
        if self._size > REPLY_BYTES_MAX:
            raise MalformedReply(f"reply longer than {REPLY_BYTES_MAX} bytes")
        if self._line_count > REPLY_LINES_MAX:
            raise MalformedReply(f"reply longer than {REPLY_LINES_MAX} lines")
        if match is None:
            self._line_without_code(text)
            return None
        if not self._lines:
            self._code = match[1]
        elif self._has_bare_line and match[1] != self._code:
            # The line without a code was the end of that reply, and this is the reply to another command.
            raise MalformedReply(f"reply {self._code.decode()} has no last line")
        self._lines.append(text)
        if match[2] == b"-":
            return None
        reply = Reply(int(match[1]), b"\n".join(self._lines).decode("utf-8", "replace"))
        if len(self._lines) == 1 and len(self._cached) < REPLIES_CACHED_MAX and len(line) <= REPLY_LINE_BYTES_MAX:
            self._cached[line] = reply
        self._lines.clear()
        self._size = self._line_count = 0
        self._has_bare_line = False
        return reply

    def _line_without_code(self, line: bytes) -> None:
        is_blank = not line.strip()
        if len(line) == REPLY_LINE_BYTES_MAX or (self.is_strict and not self._lines and not is_blank):
            raise MalformedReply(f"reply line without a code: {line[:80]!a}")
        if self._lines:
            self._has_bare_line = True
            self._lines.append(line)
        elif not is_blank:
            self.stray = line[:80]


@dataclass(frozen=True, slots=True)
class Extensions:
    """The extensions in a server's reply to EHLO or LHLO."""

    pipelining: bool = False
    eight_bit: bool = False
    smtputf8: bool = False
    size: bool = False
    size_bytes_max: int = 0
    """The server's SIZE limit, or 0 if it names none."""
    starttls: bool = False
    auth: tuple[str, ...] = ()
    """The offered SASL mechanisms (RFC 4954)."""
    dsn: bool = False

    @classmethod
    def parse(cls, reply: Reply) -> Extensions:
        """Read the keyword lines; the first line is the server's name."""
        offered: dict[str, str] = {}
        for line in reply.text.split("\n")[1:]:
            keyword, _, value = line.strip().partition(" ")
            if keyword[:5].upper() == "AUTH=":  # from a draft of RFC 2554; some servers have only this form
                keyword, value = "AUTH=", f"{keyword[5:]} {value}"
            offered.setdefault(keyword.upper(), value.strip())
        limit = offered.get("SIZE", "")
        return cls(
            pipelining="PIPELINING" in offered,
            eight_bit="8BITMIME" in offered,
            smtputf8="SMTPUTF8" in offered,
            size="SIZE" in offered,
            size_bytes_max=int(limit) if re.fullmatch("[0-9]{1,18}", limit) else 0,
            starttls="STARTTLS" in offered,
            auth=tuple((offered.get("AUTH") or offered.get("AUTH=", "")).upper().split()),
            dsn="DSN" in offered,
        )
