"""A TLS layer between a socket and a session. It is the socket transport's protocol, and the session's transport.

    session ── write ──▶ SSLObject ──▶ records ──▶ the transport
            ◀── text ─── SSLObject ◀── records ◀── the transport

`loop.start_tls` is not used: uvloop's TLS transport cannot half-close, bytes that arrive before its task runs are lost,
and neither loop lets the caller write a sealed record to the kernel directly.

Handshake steps run on threads, because the peer's segments, version and key shares decide which step computes the
signature. The peer cannot prolong two steps by much: our ClientHello (`ClientLayer`), and a server's last step in
TLS 1.3 (`ServerLayer`). They run on the loop while it has time left, which saves two switches between threads.

The session gets the text of all records of one read in one call of `data_received`.

The socket is not read during a step, while the session has paused reading, or while the layer waits for its share of
loop time; data received by then is buffered here, 64 KiB at most.
"""

import asyncio
import contextlib
import ssl
from collections.abc import Callable, Iterable
from typing import Any, Final

from smtpraft.protocols.tls.reasons import reason_of as reason_of
from smtpraft.protocols.tls.threads import HandshakeThreads
from smtpraft.runtime.turns import LoopBudget

RECORD_BYTES_MAX: Final = 16_384  # RFC 8446 §5.1: the plaintext of one record
RECEIVED_BYTES_MAX: Final = 64 * 1024
SLICE_BYTES: Final = RECORD_BYTES_MAX + 261  # RFC 8446 §5.2: a full record, with its header
"""The most that OpenSSL is given at a time. This many bytes of key updates cost some milliseconds."""

OLD_CIPHERS: Final = "DEFAULT:!kDHE:!kDHEPSK:!aDSS:@SECLEVEL=0"
"""The ciphers for versions before TLS 1.2, whose signatures OpenSSL otherwise refuses.

DHE is excluded because old programs have unsuitable groups; they use RSA instead.
"""

Agreed = Callable[[Exception | None], None]


def shared_buffer() -> memoryview:
    """Return a receive buffer that all TLS layers of one event loop can share."""
    return memoryview(bytearray(RECEIVED_BYTES_MAX))


class TlsLayer(asyncio.Transport, asyncio.BufferedProtocol):
    """One end of a TLS connection. After `begin`, the session uses it like a plain transport."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        session: asyncio.BaseProtocol,
        connection: Callable[[ssl.MemoryBIO, ssl.MemoryBIO], ssl.SSLObject],
        buffer: memoryview,
        turns: LoopBudget | None = None,
    ) -> None:
        """Decryption time is charged to `turns`; with None it is unlimited."""
        super().__init__()
        self._turns = turns or LoopBudget()
        self._loop = loop
        self._session: Any = session
        self._buffer = buffer
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self.connection = connection(self._incoming, self._outgoing)
        self._transport: asyncio.Transport
        self._threads: HandshakeThreads
        self._agreed: Agreed | None = None
        self._unread = b""
        """Records that were received and that OpenSSL has not been given yet."""
        self._early: list[bytes] = []
        """Plaintext that the session wrote before the handshake finished."""
        self._has_received = False
        self._is_working = False
        self._is_secure = False
        self._is_paused = False
        self._waits_for_turn = False
        self._has_ended = False
        """True once this end has shut down its sending direction."""
        self._peer_has_ended = False
        """True once the peer's close_notify is read."""

    # --- The handshake

    def begin(self, transport: asyncio.Transport, threads: HandshakeThreads, agreed: Agreed) -> None:
        """Take `transport` over from its current protocol. A client must then start the first step.

        The cryptography takes milliseconds, so it runs in `threads`, mostly without the GIL. `agreed` is called with
        None on success, or with the error: ssl.SSLError or ConnectionError.
        """
        self._transport = transport
        self._threads = threads
        self._agreed = agreed
        if transport.get_protocol() is not self:
            transport.pause_reading()  # otherwise the loop keeps the read method that it chose for the old protocol
            transport.set_protocol(self)
            transport.resume_reading()

    def _work_briefly(self, turns: LoopBudget | None) -> None:
        """Run a short handshake step at once, and charge it to `turns`. If that is spent or None, use a thread."""
        if turns is None or turns.is_spent:
            self._work()
            return
        turns.begin()
        error = self._compute()
        turns.end()
        self._stepped(error)

    def _work(self) -> None:
        """Start the next handshake step on a thread."""
        self._is_working = True
        self._transport.pause_reading()
        try:
            self._threads.run(self._step)
        except RuntimeError:  # no thread runs
            self._transport.abort()

    def _step(self) -> None:
        if self._agreed is None:
            return  # the connection ended while the step was queued
        error = self._compute()
        with contextlib.suppress(RuntimeError):  # the loop was closed meanwhile
            self._loop.call_soon_threadsafe(self._stepped, error)

    def _compute(self) -> Exception | None:
        try:
            self.connection.do_handshake()
        except Exception as raised:
            return raised.with_traceback(None)  # a traceback would form a cycle through this frame, and leak the layer
        return None

    def _stepped(self, error: Exception | None) -> None:
        """Process the result of a handshake step, on the loop."""
        self._is_working = False
        if self._agreed is None:
            return  # the connection has ended
        if error is None:
            self._begin_session()
            return
        if self._outgoing.pending:
            self._send_flight(self._outgoing.read())  # alerts too, so that the peer can log why we closed
        if not isinstance(error, ssl.SSLWantReadError):
            self._report_handshake(error)
        elif self._unread:
            unread, self._unread = self._unread, b""
            self._take_handshake(unread)
        elif not self._transport.is_closing():
            self._transport.resume_reading()

    def _begin_session(self) -> None:
        """End the handshake. Our last flight leaves in one write with the text that is ready by then."""
        self._is_secure = True
        self._unread = self._incoming.read() + self._unread  # data that arrived with the end of the handshake
        self._report_handshake(None)
        if self._early:
            self._encrypt(b"".join(self._early))
            self._early.clear()
        self._resume_reading()
        self._flush()

    def _send_flight(self, records: bytes) -> None:
        if not self._transport.is_closing():
            self._transport.write(records)

    def _report_handshake(self, error: Exception | None) -> None:
        agreed, self._agreed = self._agreed, None
        if agreed is not None:
            agreed(error)

    @property
    def version(self) -> str:
        """The negotiated protocol version, such as TLSv1.3."""
        return self.connection.version() or "TLS"

    @property
    def cipher(self) -> str:
        """The negotiated cipher suite, such as TLS_AES_256_GCM_SHA384."""
        found = self.connection.cipher()
        return found[0] if found is not None else ""

    @property
    def has_received(self) -> bool:
        """True if the peer has sent any data."""
        return self._has_received

    # --- The session's transport

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Encrypt and send `data`. If the kernel's buffer fills up, the session's `pause_writing` is called."""
        if not self._is_secure:
            self._early.append(bytes(data))
            return
        self._encrypt(data)
        self._flush()

    def writelines(self, list_of_data: Iterable[bytes | bytearray | memoryview]) -> None:
        """Encrypt and send the concatenation of the buffers."""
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
            self._transport.abort()  # we have sent close_notify, or the peer has sent an invalid record

    def _flush(self) -> None:
        records = self._outgoing.read()
        if records and not self._transport.is_closing():
            self._transport.write(records)

    def _send_close_notify(self) -> None:
        if self._is_secure and not self._has_ended and not self._transport.is_closing():
            try:  # noqa: SIM105 -- `suppress` costs three calls, in every connection
                self.connection.unwrap()
            except ssl.SSLError:
                pass  # we do not wait for the peer's close_notify
            self._flush()
        self._has_ended = True

    def write_eof(self) -> None:
        """Send close_notify and half-close. Reading continues, so that no reset discards what was written."""
        if self._is_secure:
            self._send_close_notify()
            self._transport.write_eof()
        else:
            self.close()

    def can_write_eof(self) -> bool:
        """Return True: half-closing is supported."""
        return True

    def close(self) -> None:
        """Send close_notify and close once the buffer is flushed. During the handshake, just close."""
        self._agreed = None
        self._send_close_notify()
        self._transport.close()

    def write_and_close(self, data: bytes) -> None:
        """Like `write` and then `close`, with one system call for the text and the close_notify."""
        if self._is_secure:
            self._encrypt(data)
        self.close()

    def abort(self) -> None:
        """Close the connection at once, discarding buffered data."""
        self._transport.abort()

    def is_closing(self) -> bool:
        """True if the connection is closed or closing."""
        return self._transport.is_closing()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Answer as asyncio's TLS transport does. `ssl_object` also keeps `sockets` from bypassing us."""
        if name == "ssl_object":
            return self.connection
        if name == "sslcontext" and self._is_secure:
            return self.connection.context
        if name == "peercert" and self._is_secure:
            return self.connection.getpeercert()
        return self._transport.get_extra_info(name, default)

    def get_write_buffer_size(self) -> int:
        """Return the number of bytes not yet passed to the kernel."""
        return self._transport.get_write_buffer_size()

    def pause_reading(self) -> None:
        """Stop passing data to the session until `resume_reading`."""
        if not self._is_paused:
            self._is_paused = True
            self._transport.pause_reading()

    def resume_reading(self) -> None:
        """Resume passing data to the session, from the next loop iteration."""
        if self._is_paused:
            self._is_paused = False
            self._loop.call_soon(self._resume_reading)

    def _resume_reading(self) -> None:
        """Process the buffered data, for which no event will come; then resume reading from the socket."""
        if self._is_secure and self._may_read():
            if self._unread or self._incoming.pending or self._peer_has_ended:
                unread, self._unread = self._unread, b""
                self._take_records(memoryview(unread))
            if self._may_read():
                self._transport.resume_reading()

    def _take_turn(self) -> None:
        self._waits_for_turn = False
        self._resume_reading()

    def _may_read(self) -> bool:
        return not (self._is_paused or self._waits_for_turn or self._transport.is_closing())

    # --- The protocol of the socket's transport

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the buffer that receives records from the socket."""
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        """Process `nbytes` newly received bytes of records."""
        if self._unread or self._is_working:
            self._unread += self._buffer[:nbytes]
        elif self._is_secure:
            self._take_records(self._buffer[:nbytes])
        elif self._agreed is not None:
            self._take_handshake(self._buffer[:nbytes])

    def _take_handshake(self, data: bytes | memoryview) -> None:
        self._has_received = True
        self._incoming.write(data)
        self._work()

    def _take_records(self, data: memoryview) -> None:
        """Pass the text of `data` to the session, as far as this pass of the loop has time; keep the rest."""
        if self._has_ended or self._transport.is_closing():
            return
        if self._is_paused or self._waits_for_turn or self._turns.is_spent:
            self._keep(data, had_turn=False)
            return
        texts: list[bytes] = []
        try:
            rest = self._decrypt(data, texts)
        except ssl.SSLError:
            if texts:
                self._session.data_received(b"".join(texts))
            self._flush()  # an alert
            self._transport.abort()
            return
        if rest or self._incoming.pending:
            self._keep(rest, had_turn=True)
        if texts:
            self._session.data_received(b"".join(texts))
        if self._outgoing.pending:
            self._flush()  # replies of the TLS protocol itself, such as key updates
        if self._peer_has_ended and self._may_read() and not self._session.eof_received():
            self._transport.close()

    def _decrypt(self, data: memoryview, texts: list[bytes]) -> memoryview:
        """Append the text of each record to `texts` until the pass is spent. Return what OpenSSL was not given.

        Slices also keep the MemoryBIO small, which never shrinks.

        Raises:
            ssl.SSLError: a record is invalid, or is a fatal alert.
        """
        turns, incoming = self._turns, self._incoming
        wrapper: Any = self.connection
        read = wrapper._sslobj.read  # of the C object: its wrapper only adds a call for each record
        turns.begin()
        while (data or incoming.pending) and not turns.is_spent:
            data = data[incoming.write(data[: SLICE_BYTES - incoming.pending]) :]
            try:
                text = read(RECORD_BYTES_MAX)
            except ssl.SSLWantReadError:
                continue
            finally:
                turns.end()  # records without text cost time, too
            if not text:
                self._peer_has_ended = True
                incoming.read()  # RFC 8446 §6.1: whatever follows is ignored
                return data[:0]
            texts.append(text)
        return data

    def _keep(self, unread: memoryview, *, had_turn: bool) -> None:
        """Keep records until the session reads again, or else until the layer's next turn."""
        self._unread = bytes(unread)
        if self._may_read():
            self._waits_for_turn = True
            self._transport.pause_reading()
            self._turns.wait(self._take_turn, had_turn)

    def eof_received(self) -> bool:
        """Handle the peer's end of stream. Return True if the session keeps the connection open for writing."""
        if self._is_secure:
            return bool(self._session.eof_received())
        return False  # `connection_lost` follows

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail an unfinished handshake, notify the session, and drop it. It refers to this layer, which is a cycle."""
        self._report_handshake(ConnectionResetError("connection lost"))
        self._session.connection_lost(exc)
        self._session = asyncio.Protocol()

    def pause_writing(self) -> None:
        """Notify the session that the write buffer is full."""
        self._session.pause_writing()

    def resume_writing(self) -> None:
        """Notify the session that the write buffer has drained."""
        self._session.resume_writing()
