"""TLS between a socket and a session: the protocol of the socket's transport, and the session's transport.

    session ── write ──▶ SSLObject ──▶ records ──▶ the descriptor at once, what it does not take to the transport
            ◀── text ─── SSLObject ◀── records ◀── the transport

`loop.start_tls` is not used: uvloop's transport for TLS cannot close one direction, bytes that come before its task
runs are lost, and neither loop lets its user hand a record to the kernel himself.

Every step of a handshake runs on a thread: the other end decides by its segments, its version and its key shares which
step is the one that signs. The socket is not read from during a step, while the session has paused, or while the layer
waits for a turn; what was received by then stays in here, 64 KiB at most.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import Callable, Iterable
from concurrent.futures import Executor
from typing import Any, Final

from smtpraft.cluster.network import sockets
from smtpraft.cluster.network.turns import LoopBudget

RECORD_BYTES_MAX: Final = 16_384  # RFC 8446 §5.1: of text in one record
RECEIVED_BYTES_MAX: Final = 64 * 1024
SLICE_BYTES: Final = 8 * 1024  # given to OpenSSL at a time: as many bytes of key updates take it some milliseconds

OLD_CIPHERS: Final = "DEFAULT:!kDHE:!kDHEPSK:!aDSS:@SECLEVEL=0"
"""For protocols before TLS 1.2, whose signatures OpenSSL refuses otherwise. Not the groups that old programs have for
DHE: without it they take RSA."""

Agreed = Callable[[Exception | None], None]


def shared_buffer() -> memoryview:
    """Return what layers of one loop receive records into, one after the other."""
    return memoryview(bytearray(RECEIVED_BYTES_MAX))


def reason_of(error: Exception) -> str:
    """Return OpenSSL's word for what went wrong: `wrong version number` is somebody who does not speak TLS here."""
    return (getattr(error, "reason", None) or str(error)).replace("_", " ").lower()


class TlsLayer(asyncio.Transport, asyncio.BufferedProtocol):
    """One end of one TLS connection. `begin` first; then the session writes and reads as before."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        session: asyncio.BaseProtocol,
        connection: Callable[[ssl.MemoryBIO, ssl.MemoryBIO], ssl.SSLObject],
        buffer: memoryview,
        turns: LoopBudget | None = None,
    ) -> None:
        """Decryption is charged to `turns`; None: it is not limited."""
        super().__init__()
        self._turns = turns or LoopBudget()
        self._loop = loop
        self._session: Any = session
        self._is_buffered = isinstance(session, asyncio.BufferedProtocol)
        self._buffer = buffer
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self.connection: Final = connection(self._incoming, self._outgoing)
        self._transport: asyncio.Transport
        self._fd = -1
        self._threads: Executor
        self._agreed: Agreed | None = None
        self._unread = b""
        """Records that were received and that OpenSSL has not been given yet."""
        self._early: list[bytes] = []
        """What the session wrote before the end of the handshake."""
        self._has_heard = False
        self._is_working = False
        self._is_secure = False
        self._is_paused = False
        self._waits_for_turn = False
        self._has_ended = False
        """True if this end has said that nothing follows."""

    # --- The handshake

    def begin(self, transport: asyncio.Transport, threads: Executor, agreed: Agreed) -> None:
        """Take the connection over from its protocol, and agree on keys with the other end.

        The arithmetic takes milliseconds: in `threads`, which have the interpreter's lock only for moments of it.
        `agreed` is called with None, or with the reason for failure: ssl.SSLError, ConnectionError.
        """
        self._transport = transport
        self._fd = sockets.descriptor(transport)
        self._threads = threads
        self._agreed = agreed
        if transport.get_protocol() is not self:
            transport.pause_reading()  # or a loop would go on with the way of reading that it chose for the other
            transport.set_protocol(self)
            transport.resume_reading()
        if not self.connection.server_side:
            self._work()

    def _work(self) -> None:
        """Start the next step on a thread."""
        self._is_working = True
        self._transport.pause_reading()
        try:
            self._threads.submit(self._step)
        except RuntimeError:  # the threads were shut down
            self._transport.abort()

    def _step(self) -> None:
        if self._agreed is None:
            return  # the connection ended while the step was queued
        error: Exception | None = None
        try:
            self.connection.do_handshake()
        except Exception as raised:
            error = raised
        with contextlib.suppress(RuntimeError):  # the loop was closed meanwhile
            self._loop.call_soon_threadsafe(self._stepped, error)

    def _stepped(self, error: Exception | None) -> None:
        """Go on after a step of the handshake."""
        self._is_working = False
        if self._agreed is None:
            return  # the other end left
        self._flush()  # also an alert: the other end's log should say why we left
        if error is None:
            self._is_secure = True
            self._unread = self._incoming.read() + self._unread  # what came with the end of the handshake
            early, self._early = self._early, []
            self._say_agreed(None)
            if early:
                self.write(b"".join(early))
            self._read_on()
        elif not isinstance(error, ssl.SSLWantReadError):
            self._say_agreed(error)
        elif self._unread:
            unread, self._unread = self._unread, b""
            self._take_handshake(unread)
        elif not self._transport.is_closing():
            self._transport.resume_reading()

    def _say_agreed(self, error: Exception | None) -> None:
        agreed, self._agreed = self._agreed, None
        if agreed is not None:
            agreed(error)

    @property
    def version(self) -> str:
        """What was agreed on: TLSv1.3."""
        return self.connection.version() or "TLS"

    @property
    def cipher(self) -> str:
        """What was agreed on: TLS_AES_256_GCM_SHA384."""
        found = self.connection.cipher()
        return found[0] if found is not None else ""

    @property
    def has_heard(self) -> bool:
        """True if the other end has sent anything."""
        return self._has_heard

    # --- The session's transport

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Send `data`; the session is told to pause when the kernel does not take all."""
        if not self._is_secure:
            self._early.append(bytes(data))
            return
        self._encrypt(data)
        self._flush()

    def writelines(self, list_of_data: Iterable[bytes | bytearray | memoryview]) -> None:
        """Send all of it."""
        self.write(b"".join(list_of_data))

    def _encrypt(self, data: bytes | bytearray | memoryview) -> None:
        connection = self.connection
        try:
            count = connection.write(data)  # one record a call
            if count == len(data):
                return
            left = memoryview(data)[count:]
            while left:
                left = left[connection.write(left) :]
        except ssl.SSLError:
            self._transport.abort()  # we have said goodbye, or the other end something that cannot be read

    def _flush(self) -> None:
        if self._outgoing.pending:
            sockets.write(self._transport, self._fd, self._outgoing.read())

    def _say_goodbye(self) -> None:
        if self._is_secure and not self._has_ended and not self._transport.is_closing():
            with contextlib.suppress(ssl.SSLError):  # the other end has not answered yet, and need not
                self.connection.unwrap()
            self._flush()
        self._has_ended = True

    def write_eof(self) -> None:
        """Say that nothing follows, and go on to read, so that what was written arrives."""
        if self._is_secure:
            self._say_goodbye()
            self._transport.write_eof()
        else:
            self.close()

    def can_write_eof(self) -> bool:
        """Return True: one direction can be closed."""
        return True

    def close(self) -> None:
        """Say that nothing follows, and close when all has left; in a handshake at once, for nothing can be said."""
        self._agreed = None
        self._say_goodbye()
        self._transport.close()

    def abort(self) -> None:
        """Close at once."""
        self._transport.abort()

    def is_closing(self) -> bool:
        """Return whether the connection is closed, or about to be."""
        return self._transport.is_closing()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """As asyncio's TLS transport. `ssl_object` also tells `sockets` not to write past this layer."""
        if name == "ssl_object":
            return self.connection
        if name == "sslcontext" and self._is_secure:
            return self.connection.context
        if name == "peercert" and self._is_secure:
            return self.connection.getpeercert()
        return self._transport.get_extra_info(name, default)

    def get_write_buffer_size(self) -> int:
        """Return how many bytes the kernel has not taken yet."""
        return self._transport.get_write_buffer_size()

    def pause_reading(self) -> None:
        """Pass nothing to the session until `resume_reading`."""
        if not self._is_paused:
            self._is_paused = True
            self._transport.pause_reading()

    def resume_reading(self) -> None:
        """Pass text to the session again, beginning in the next pass of the loop."""
        if self._is_paused:
            self._is_paused = False
            self._loop.call_soon(self._read_on)

    def _read_on(self) -> None:
        """Pass on what is buffered here, for which no event will come; then read from the socket again."""
        if self._is_secure and self._listens():
            unread, self._unread = self._unread, b""
            if self._incoming.pending or self.connection.pending():
                self._read_text()
            self._take_records(memoryview(unread))
            if self._listens():
                self._transport.resume_reading()

    def _take_turn(self) -> None:
        self._waits_for_turn = False
        self._read_on()

    def _listens(self) -> bool:
        return not (self._is_paused or self._waits_for_turn or self._transport.is_closing())

    # --- The protocol of the socket's transport

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return where records are received."""
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        """Records came, or parts of them."""
        if self._unread or self._is_working:
            self._unread += self._buffer[:nbytes]
        elif self._is_secure:
            self._take_records(self._buffer[:nbytes])
        elif self._agreed is not None:
            self._take_handshake(self._buffer[:nbytes])

    def _take_handshake(self, data: bytes | memoryview) -> None:
        self._has_heard = True
        self._incoming.write(data)
        self._work()

    def _take_records(self, data: memoryview) -> None:
        """Decrypt `data` in slices, until the session pauses or the pass has no time left; keep the rest.

        Slices also keep the MemoryBIO small, which never shrinks.
        """
        for begin in range(0, len(data), SLICE_BYTES):
            if self._has_ended or self._transport.is_closing():
                return
            if self._turns.is_spent and self._listens():
                self._waits_for_turn = True
                self._transport.pause_reading()
                self._turns.wait(self._take_turn, begin > 0)
            if self._is_paused or self._waits_for_turn:
                self._unread = bytes(data[begin:])
                return
            self._incoming.write(data[begin : begin + SLICE_BYTES])
            self._read_text()

    def _read_text(self) -> None:
        """Pass all complete records to the session, until it pauses."""
        turns = self._turns
        connection, incoming, session = self.connection, self._incoming, self._session
        is_over = False
        try:
            while not (self._is_paused or self._has_ended):
                turns.begin()
                if self._is_buffered:
                    room = session.get_buffer(-1)
                    count = connection.read(len(room), room)
                    if not count:
                        is_over = True
                        break
                    turns.end()
                    session.buffer_updated(count)
                else:
                    text = connection.read(RECORD_BYTES_MAX)
                    if not text:
                        is_over = True
                        break
                    turns.end()
                    session.data_received(text)
                if not incoming.pending and not connection.pending():
                    break  # an error less for nearly all that comes
        except ssl.SSLWantReadError:
            turns.end()  # records without text cost time, too
        except ssl.SSLError:
            turns.end()
            self._flush()  # an alert
            self._transport.abort()
        self._flush()  # answers to what the protocol itself asks, as new keys
        if is_over and not self._session.eof_received():
            self._transport.close()

    def eof_received(self) -> bool:
        """The other end sends nothing more. Return whether the session still has something to say."""
        if self._is_secure:
            return bool(self._session.eof_received())
        return False  # `connection_lost` follows

    def connection_lost(self, exc: Exception | None) -> None:
        """The connection is over."""
        self._say_agreed(ConnectionResetError("connection lost"))
        self._session.connection_lost(exc)

    def pause_writing(self) -> None:
        """The kernel is full."""
        self._session.pause_writing()

    def resume_writing(self) -> None:
        """It has room again."""
        self._session.resume_writing()
