"""A connection that carries mail to a server: connecting, TLS, waiting for replies, and sending a text.

It knows no protocol. `session` and `client` add SMTP and LMTP, and `http.connection` adds HTTP.

A message's last bytes make the server responsible for it: SMTP's final dot, or the last byte of a request. Both are
called the *dot*. It is passed to the kernel right after `may_send` has returned True, in one system call with at most
the last piece of the text. If the kernel takes only part of that piece, the rest is flushed first and `may_send` is
checked again. A process that was paused before the system call checks again when it resumes (`laststep`).

A long text is read while it is sent. If a piece cannot be read, the connection is dropped without the dot, so the
server discards what it has.

If a connection fails after we offered to resume a TLS session, we first reconnect with a full handshake. If a
full handshake fails, we reconnect once with another ClientHello (`tls.hellos`).
"""

import asyncio
import contextlib
import logging
import os
import socket
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass
from typing import Final, NamedTuple, Self

from smtpraft.config import ConfigError
from smtpraft.delivery.attempt import (
    CONNECT_STATUS,
    TEXT_CHARS_MAX,
    Abandoned,
    DestinationFailed,
    OutgoingMail,
    Reply,
    deferred,
    unreached,
)
from smtpraft.delivery.content.text import PIECE_BYTES, Form
from smtpraft.delivery.credentials import Login
from smtpraft.delivery.pieces import pieces_of
from smtpraft.delivery.smtp.channel import ServerChannel, ServerParser
from smtpraft.delivery.smtp.login import AUTH, REFUSED_STATUS
from smtpraft.delivery.smtp.sites import SiteSlots
from smtpraft.delivery.smtp.source import SourceAddresses
from smtpraft.delivery.tls.client import SUCCESS, TlsClient
from smtpraft.delivery.tls.failure import HandshakeFailed, ResumptionFailed, TlsFailed
from smtpraft.delivery.tls.hellos import SYSTEM_GROUPS
from smtpraft.delivery.tls.requirements import PLAIN_TEXT, PROOFS, TlsRequirements, Use
from smtpraft.protocols.tls.layer import RECORD_BYTES_MAX

log = logging.getLogger("smtpraft.delivery.smtp.session")

TLS_STEP: Final = "STARTTLS"
"""The `command` of a result that is about TLS, however the handshake began."""
YIELD_AFTER_BYTES: Final = 1024 * 1024  # yield to the loop after this many bytes, so that heartbeats are not delayed
UNSENT_BYTES_MAX: Final = 64 * 1024  # in the kernel, which would take megabytes for each slow server
CONTACT_POLL_S: Final = 0.02
FULL_POLL_S: Final = 0.01  # the dot bypasses the transport, so there is no callback when the socket has room


class OutgoingConnection(ServerChannel, asyncio.Protocol):
    """One connection, for one coroutine at a time. End it with `quit` or `abort`."""

    def __init__(self, server: Server, timeouts: Timeouts, parser: ServerParser) -> None:
        super().__init__(parser)
        self._has_offered_session = False
        self._tls_group = SYSTEM_GROUPS
        self.security = PLAIN_TEXT
        """The TLS level, for the log and the trace: "TLSv1.3 dane", "TLSv1.3 unverified", "plain"."""
        self.greeted_by = ""
        """The name that the server has given itself, if any."""
        self.host = ""
        """The MX host name, if there is one. Set by the caller."""
        self.preferred: Collection[Server] = ()
        """The servers with a better MX preference than this one. Set by the caller."""
        self.site: SiteSlots | None = None
        """The site whose limit this connection counts against, if any. The owner frees the slot on closing."""
        self.transmitted = False
        """True if the last message's dot was written. The server may then have the message."""
        self.server = server
        self.peer = str(server)
        self.timeouts = timeouts

    # --- Opening

    @classmethod
    async def _established(
        cls,
        make: Callable[[], Self],
        greet: Callable[[Self], Awaitable[None]] | None,
        tls: TlsClient,
        requirements: TlsRequirements,
        source: SourceAddresses | None,
    ) -> Self:
        """Return a connection from `make` that is connected, has any implicit TLS, and has passed `greet`.

        Raises:
            DestinationFailed: the connection, required TLS or `greet` failed.
            TlsFailed: optional TLS failed.
        """
        second_group: str | None = None
        while True:
            connection = make()
            server = connection.server
            group = connection._tls_group = tls.hellos.first(connection.peer) if second_group is None else second_group
            await connection._connect(source)
            try:
                await connection._begin(greet, tls, requirements)
            except TlsFailed as failure:
                connection.abort()
                may_be_hello = isinstance(failure, HandshakeFailed) and second_group is None
                if may_be_hello and (second_group := tls.hellos.second(group)) is not None:
                    log.info("TLS failed, connecting with another hello server=%s reason=%r", server, failure.text)
                    continue
                tls.results[failure.result] += 1
                if requirements.use is not Use.REQUIRED:
                    raise
                text = f"{server}: TLS is required{_by(requirements)}, but {failure.text}"[:TEXT_CHARS_MAX]
                raise DestinationFailed(deferred(failure.status, text, TLS_STEP)) from None
            except ResumptionFailed as failure:
                connection.abort()
                log.info("TLS session not resumed, connecting again server=%s reason=%r", server, str(failure))
            except DestinationFailed:
                connection.quit()
                raise
            except BaseException:
                connection.abort()
                raise
            else:
                if second_group is not None and connection._layer is not None:
                    tls.hellos.second_worked(connection.peer, second_group)
                return connection

    async def _connect(self, source: SourceAddresses | None) -> None:
        server, local = self.server, None
        try:
            async with asyncio.timeout(self.timeouts.connect_s):
                if server.family == socket.AF_UNIX:
                    await self._loop.create_unix_connection(lambda: self, server.host)
                else:
                    local = None if source is None else source.local_address(server.host)
                    await self._loop.create_connection(
                        lambda: self, server.host, server.port, family=server.family, local_addr=local
                    )
        except (OSError, TimeoutError) as error:
            text = f"connect to {server}{f' from {local[0]}' if local else ''}: {reason(error)}"
            raise DestinationFailed(unreached(CONNECT_STATUS, text, "connect")) from None

    async def _begin(
        self, greet: Callable[[Self], Awaitable[None]] | None, tls: TlsClient, requirements: TlsRequirements
    ) -> None:
        try:
            if requirements.implicit:
                await self._secure(tls, requirements)
            if greet is not None:
                await greet(self)
        except (TlsFailed, DestinationFailed) as error:
            if not self._has_offered_session:
                raise
            tls.sessions.failed(self.peer, requirements)
            raise ResumptionFailed(str(error)) from None
        if self._layer is not None:
            tls.handshake_worked(self.peer)
            tls.sessions.keep(self.peer, requirements, self._layer)

    async def _secure(self, tls: TlsClient, requirements: TlsRequirements) -> None:
        """Do the TLS handshake."""
        assert self._socket is not None
        if self.replies or not self._parser.is_empty:
            # An attacker could have injected this data, to have it taken for replies inside TLS.
            raise TlsFailed("it sent clear text where the TLS handshake begins")
        self._parser.stray = b""
        offer = tls.sessions.find(self.peer, requirements)
        self._has_offered_session = offer is not None
        layer = await tls.secure(self._socket, self, requirements, self.timeouts.connect_s, offer, self._tls_group)
        self._transport = self._layer = layer
        self.security = f"{layer.version} {PROOFS[requirements.check]}"
        tls.results[SUCCESS] += 1

    # --- Waiting

    async def wait_idle(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for `wake`, or until the server speaks or disconnects."""
        self.expect(timeout_s)
        self._wanted, self._on_late = 1, self.wake
        try:
            await self._changed()
        finally:
            self._waiter = self._on_late = None

    async def _answers(self, count: int, timeout_s: float) -> list[Reply]:
        """Wait for `count` replies, up to `timeout_s` for each. Return fewer if the connection ends or times out."""
        if len(self.replies) < count:
            self.expect(timeout_s)
            self._wanted = count
            try:
                while not self._complete():
                    await self._changed()
            finally:
                self._waiter = None
        return self._take_replies(count)

    async def _flushed(self) -> None:
        """Wait until the kernel has taken all data, or the server replies or disconnects."""
        self.expect(self.timeouts.block_s)
        self._wanted = 1
        try:
            while self._paused and not self._complete():
                await self._changed()
        finally:
            self._waiter = None

    # --- Sending a text

    async def _all_but_last_piece(
        self, mail: OutgoingMail, form: Form, encode: Callable[[bytes], bytes]
    ) -> bytes | None:
        """Send the text, each piece as `encode` returns it, but return the last piece unsent.

        Return None if the server cuts the text short. Raises Abandoned, and as `pieces_of`.
        """
        if form.rest is not None:
            self.limit_unsent(UNSENT_BYTES_MAX)
        elif form.size_bytes <= PIECE_BYTES:  # most messages
            return encode(b"".join(form.blocks))
        left_bytes = form.size_bytes
        since_yield_bytes = 0
        last = b""
        async with contextlib.aclosing(pieces_of(form)) as pieces:
            async for piece in pieces:
                if form.rest is not None:
                    check_permission(mail)  # the read may have waited
                left_bytes -= len(piece)
                if not left_bytes:
                    last = encode(piece)
                    continue
                self.write(encode(piece))
                since_yield_bytes += len(piece)
                if since_yield_bytes >= YIELD_AFTER_BYTES:
                    since_yield_bytes = 0
                    await asyncio.sleep(0)
                    check_permission(mail)
                if self._paused:
                    await self._flushed()
                    check_permission(mail)
                if self._broken or self.replies:
                    return None
        return last

    async def _hand_over(self, mail: OutgoingMail, end: bytes, dot_bytes: int, following: bytes = b"") -> bool:
        """Send the `end` of a message, whose last `dot_bytes` are the dot, and then the short `following`.

        Return False, without the dot, if the server replies or disconnects first. Raises Abandoned.

        All goes in one system call if the kernel takes it, which saves a segment per message. Unsent text may wait in
        the transport's buffer, but the dot never does: only one system call lies between the last lease check and each
        of its bytes. With TLS, the whole record that holds the dot counts as the dot, since the server can decrypt
        nothing without its last byte.
        """

        def may_complete() -> bool:
            check_permission(mail)
            return mail.in_contact()

        layer = self._layer
        if layer is not None:
            end, following = end + following, b""
            if len(end) > RECORD_BYTES_MAX:
                self.write(memoryview(end)[:-RECORD_BYTES_MAX])
                await self._flushed()
            end = layer.seal(end[-RECORD_BYTES_MAX:])  # nothing else is sent until `unseal`
            dot_bytes = len(end)
        until = None
        while end and not (self._broken or self.replies):
            sent = self.write_dot(end + following, may_complete)
            if sent is None:  # no majority in reach; the end of the lease ends the attempt
                await asyncio.sleep(CONTACT_POLL_S)
            elif sent >= len(end):
                self.transmitted = True
                if layer is not None:
                    layer.unseal()
                if sent < len(end) + len(following):
                    self.write(following[sent - len(end) :])
                return True
            elif sent < len(end) - dot_bytes:
                self.write(memoryview(end)[sent:-dot_bytes])
                end = end[-dot_bytes:]
                await self._flushed()
            else:  # the socket buffer is full, or the deadline had passed
                end = end[sent:]
                until = until or self._loop.time() + self.timeouts.block_s
                if self._loop.time() >= until:
                    self._break("timed out")
                await asyncio.sleep(FULL_POLL_S)
        return False


def check_permission(mail: OutgoingMail) -> None:
    """Raise Abandoned if this node may no longer deliver `mail`."""
    if not mail.may_send():
        raise Abandoned


async def password_of(login: Login | None) -> bytes:
    """Return the password of `login`, if there is a login. Raises DestinationFailed."""
    if login is None:
        return b""
    if login.password:
        return login.password
    try:
        return await asyncio.get_running_loop().run_in_executor(None, login.read)
    except ConfigError as error:
        raise DestinationFailed(deferred(REFUSED_STATUS, f"cannot log in: {error}", AUTH)) from None


def _by(requirements: TlsRequirements) -> str:
    return f" ({requirements.source})" if requirements.source else ""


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
        """The timeout from the final dot to its reply: 10 minutes by default.

        A shorter timeout causes duplicates (RFC 1047).
        """
        return self.command_s * 2


def reason(error: OSError | TimeoutError) -> str:
    """Return why connecting failed, in a few words."""
    if isinstance(error, socket.gaierror) or not error.errno:
        return "timed out" if isinstance(error, TimeoutError) else str(error.strerror or error)
    return os.strerror(error.errno)
