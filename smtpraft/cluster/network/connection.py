"""One TCP connection between two nodes: a handshake, then frames in one direction, with dead-peer detection.

The node that dialled sends, and the node that accepted receives. Only pongs and a reason for closing travel back. These
frames belong to the connection itself (head only, big endian):

    240 PING    nothing           from the dialler, one at a time
    241 PONG    nothing           the response
    242 CLOSE   text (UTF-8)      from either side, before it closes the connection while its process keeps running
    243 ANSWER  see `identify.py` to a guest, or a dialler that asked who this is; the connection is then closed
    244 REMOVED index u64         to a dialler that this entry removed from the cluster; the connection is then closed

With TLS (`tls.py`) the handshake and all frames are encrypted, and `fd` is -1 so that nothing can bypass TLS.

A responsive kernel does not prove that the process works, and a broken path reports no error. So a connection counts as
dead after `silence_limit_s` in which no byte came back and the peer's kernel acknowledged none of the bulk data ahead
of our ping. TCP_USER_TIMEOUT gives our own kernel the same limit. A bulk connection whose data is acknowledged but has
not reached the peer, as behind a proxy, gets more time while the peer responds on the control connection.
"""

import asyncio
import contextlib
import fcntl
import logging
import socket
import ssl
import struct
import sys
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, Protocol, cast

from smtpraft.cluster.network.handshake import (
    HANDSHAKE_TIMEOUT_S,
    Acceptor,
    Channel,
    Dialler,
    Established,
    HandshakeRefused,
    Reason,
)
from smtpraft.cluster.network.tls import KEY_BYTES_MAX, TlsKey, TlsStream, describe_error, encrypted_size, is_tls
from smtpraft.cluster.network.wire import FRAME_TRANSPORT_FIRST
from smtpraft.fastlog import FRAME_HEADER_BYTES, CorruptEntry, CorruptFrame, FrameDecoder, encode_frame
from smtpraft.runtime import sockets
from smtpraft.runtime.addresses import format_address
from smtpraft.types import NodeId

log = logging.getLogger("smtpraft.cluster.connection")

FRAME_PING: Final = 240
FRAME_PONG: Final = 241
FRAME_CLOSE: Final = 242
FRAME_ANSWER: Final = 243
FRAME_REMOVED: Final = 244

CONTROL_FRAME_BYTES_MAX: Final = 16 * 1024
CONTROL_BUFFER_BYTES_MAX: Final = 64 * 1024
"""Limit on unsent control frames. A peer that is this far behind does not need more heartbeats."""

HELD_LIMIT_S: Final = 60.0
"""How long a proxy or tunnel may delay bulk data, for example by buffering megabytes ahead of a slow link."""

UNPROVEN_BYTES_MAX: Final = 8 * 1024
"""What a dialler may send over TLS before it has proven the secret. A node sends less than 1 KiB."""

IDLE_PING_SHARE: Final = 0.25
"""The share of `silence_limit_s` between two pings on an idle connection: every other call of `watch` sends one."""

PROMPT_S: Final = 0.01  # a slower round trip may call for a warning or for another leader, so it is measured often
FINAL_FRAME_TIMEOUT_S: Final = 1.0
ROUND_TRIPS_KEPT: Final = 8  # covers four seconds; a machine is rarely busy for that long without a break

BULK_READ_BYTES: Final = 64 * 1024
ROUND_BYTES_MAX: Final = 1024 * 1024
"""Limit on the bytes read from one connection in one pass of the loop: 2 ms of work. Without it, 8 MiB are read."""

_PING: Final = encode_frame(FRAME_PING, b"")
_PONG: Final = encode_frame(FRAME_PONG, b"")
_CLOSE_TEXT_BYTES_MAX: Final = 240
_NO_DELAY_PRIORITY: Final = 6  # the highest SO_PRIORITY that needs no privilege: the first band of the default queue
_SIOCOUTQ: Final = 0x5411  # linux/sockios.h: bytes in the send queue that the other side has not acknowledged


class Owner(Protocol):
    """The callbacks of a connection. No frames come before `established`, and nothing after `lost`."""

    def queue_handshake(self, connection: Connection) -> None:
        """TLS data has arrived from an unauthenticated dialler. Call `continue_handshake` when the loop has time."""

    def established(self, connection: Connection, who: Established) -> bool:
        """The handshake succeeded. Return False if the owner rejects the connection and has closed it."""

    def frames_received(self, connection: Connection, frames: list[tuple[int, bytes, bytes]]) -> None:
        """Process the frames of one read. The connection's own frames have been removed."""

    def lost(self, connection: Connection) -> None:
        """The connection is down; `failure`, `by_peer` and `refusal` say why."""

    def removal_reported(self, connection: Connection, index: int) -> None:
        """The peer, a member, reports that the entry at `index` removed this node from the cluster."""

    def failed(self, error: Exception) -> None:
        """An unexpected exception occurred in the connection or its receiver. The node must stop."""


class Connection:
    """The dialling or accepting end of a connection, depending on the type of `handshake`.

    Implements `asyncio.Protocol` without inheriting from it, so that it can be compiled.
    """

    def __init__(
        self,
        owner: Owner,
        handshake: Dialler | Acceptor,
        *,
        loop: asyncio.AbstractEventLoop,
        frame_bytes_max: int,
        buffered_bytes_max: int,
        silence_limit_s: float,
        handshake_timeout_s: float = HANDSHAKE_TIMEOUT_S,
        tls: TlsStream | None = None,
        tls_key: TlsKey | None = None,
    ) -> None:
        """A dialler with `tls` begins with TLS. An acceptor with `tls_key` speaks TLS if the dialler does."""
        self.who: Established | None = None
        self.address = "?"
        self.host = "?"
        self.failure = ""
        """The reason for closing, for the log; empty while the connection is up."""
        self.by_peer = False
        """True if the peer's kernel closed or reset the connection, because its process closed it or exited."""
        self.refusal: HandshakeRefused | None = None
        self.settled = asyncio.Event()
        """Set when the handshake has ended: `who` is set on success, and `failure` otherwise."""
        self.closed = asyncio.Event()
        self.established_at = 0.0
        self.sent_bytes = 0
        self.sent_frames = 0
        self.received_bytes = 0
        self.received_frames = 0
        self._round_bytes = 0
        """The bytes received by large reads in this pass of the loop."""
        self.round_trips_s: deque[float] = deque(maxlen=ROUND_TRIPS_KEPT)
        """The round-trip times of the most recent pings."""
        self._owner = owner
        self._handshake: Dialler | Acceptor | None = handshake
        self.dialled = isinstance(handshake, Dialler)
        self._loop = loop
        self._frame_bytes_max = frame_bytes_max
        self._buffered_bytes_max = buffered_bytes_max
        self._silence_limit_s = silence_limit_s
        self._handshake_timeout_s = handshake_timeout_s
        self._transport: asyncio.Transport | None = None
        self._socket: socket.socket | None = None
        self.fd = -1
        """The socket's descriptor, for direct writes; -1 if it is closed, encrypted or not available."""
        self._tls = tls
        self._tls_key = tls_key
        self._tls_fd = -1
        """The socket's descriptor with TLS, for the thread that writes sealed records."""
        self._queued = b""
        """TLS data that waits for `continue_handshake`."""
        self._deadline: asyncio.TimerHandle | None = None
        self._decoder: FrameDecoder | None = None
        self._alive_at = 0.0
        self._pinged_at = 0.0
        self._ping_at = 0.0
        self._ping_end = 0
        """The stream offset at which the unanswered ping ends, or 0 if no ping is outstanding."""
        self._last_ping_end = -1
        self._acknowledged = 0
        self._lent: Callable[[bytes], object] | None = None

    # --- sending -------------------------------------------------------------------------------------------------

    def send(self, type: int, head: bytes, spans: Sequence[bytes | memoryview]) -> bool:
        """Send one frame. Return False, and send nothing, if the buffer is full or the connection is down.

        Raises:
            ValueError: the frame is larger than any peer would accept.
        """
        transport = self._transport
        if transport is None or self.failure:
            return False
        tail_bytes = sum(map(len, spans))
        header = encode_frame(type, head, tail_bytes)
        size = len(header) + tail_bytes
        if size - FRAME_HEADER_BYTES > self._frame_bytes_max:
            raise ValueError(f"a frame of {size} bytes; at most {self._frame_bytes_max} may travel")
        if not self._has_room(transport, size):
            return False
        self.sent_bytes += size
        self.sent_frames += 1
        if self._tls is not None:
            self._write_records(self._tls.encrypt_parts([header, *spans]), size)
        elif not transport.is_closing():
            transport.writelines([header, *spans])
        return True

    def send_frame(self, frame: bytes) -> bool:
        """Like `send`, for a frame that is already encoded."""
        transport = self._transport
        if transport is None or self.failure:
            return False
        if not self._has_room(transport, len(frame)):
            return False
        self.sent_bytes += len(frame)
        self.sent_frames += 1
        if self._tls is not None:
            self._write_records(self._tls.encrypt(frame), len(frame))
        else:
            self._write(frame)
        return True

    def _has_room(self, transport: asyncio.Transport, size: int) -> bool:
        if self._tls is not None:
            size = encrypted_size(size)
        return transport.get_write_buffer_size() + size <= self._buffered_bytes_max

    def _write_records(self, records: bytes, text_bytes: int) -> None:
        """Write encrypted frames. The caller has already added their unencrypted size to `sent_bytes`."""
        self.sent_bytes += len(records) - text_bytes  # `watch` compares it with the kernel's counts
        self._write(records)

    def _write(self, data: bytes) -> None:
        assert self._transport is not None
        if not self._transport.is_closing():  # uvloop's transport would raise
            self._transport.write(data)

    def _for_wire(self, frame: bytes) -> bytes:
        return frame if self._tls is None else self._tls.encrypt(frame)

    def is_free(self) -> bool:
        """True if the connection is up and nothing is buffered.

        The caller may then count a frame, write it to `fd` if there is one, and pass what is left to `write_rest`.
        """
        transport = self._transport
        if transport is None or self.failure or transport.is_closing():
            return False
        return not transport.get_write_buffer_size()

    def write_rest(self, parts: Sequence[bytes | memoryview], written: int) -> None:
        """Write a frame, except for its first `written` bytes, which the caller has written to `fd`."""
        if self._transport is None:
            return
        if self._tls is not None:
            assert not written
            self._write_records(self._tls.encrypt_parts(parts), sum(map(len, parts)))
        else:
            self._transport.write(b"".join(parts)[written:])

    def lend(self, write: Callable[[bytes], object]) -> None:
        """From now on, write only through `write`, which takes whole frames or TLS records.

        This is for a socket that a thread shares. The connection must be free, so that nothing is overtaken.
        """
        assert self.is_free()
        self._lent = write

    def seal(self, frame: bytes) -> bytes:
        """Return the bytes that carry `frame` on a lent connection, or b"" if it is down.

        With TLS the caller must send them before anything that is sealed or written later.
        """
        if self.failure:
            return b""
        if self._tls is None:
            return frame
        record = self._tls.encrypt(frame)
        self.sent_bytes += len(record)  # counts towards `KEY_BYTES_MAX`
        return record

    @property
    def raw_fd(self) -> int:
        """The socket's descriptor, even with TLS; -1 if it is closed or not available."""
        return self.fd if self._tls is None else self._tls_fd

    @property
    def buffered_bytes(self) -> int:
        """Bytes that the kernel has not taken yet."""
        return self._transport.get_write_buffer_size() if self._transport is not None else 0

    @property
    def tls_declined(self) -> bool:
        """True if the acceptor answered TLS in clear text: the dialler may try again without TLS."""
        return self._tls is not None and self.refusal is not None and self.refusal.reason is Reason.TLS_DECLINED

    @property
    def direction(self) -> str:
        """Either "out" (dialled) or "in" (accepted), for the log."""
        return "out" if self.dialled else "in"

    # --- closing -------------------------------------------------------------------------------------------------

    def abort(self, failure: str, *, tell: bool = True) -> None:
        """Close at once and discard buffered data. With `tell`, send the reason if the buffer is empty."""
        if self.failure:
            return
        self.failure = failure
        if self._transport is None:
            return  # if `connection_made` is still to come, it closes the transport
        if tell and self.who is not None and self._lent is None and not self._transport.get_write_buffer_size():
            text = failure.encode("utf-8", "backslashreplace")[:_CLOSE_TEXT_BYTES_MAX]
            self._close_after(self._for_wire(encode_frame(FRAME_CLOSE, text)))
        else:
            self._transport.abort()

    def dismiss(self, last_words: bytes, failure: str) -> None:
        """Send one last frame to the dialler, and close."""
        if not self.failure:
            self.failure = failure
            self._close_after(self._for_wire(last_words))

    def stop_reading(self, failure: str) -> None:
        """Take no further input, and stay open for `send_last`. The caller must call `give_up` in the end."""
        self.failure = failure
        if self._transport is not None:
            self._transport.pause_reading()

    def send_last(self, frame: bytes) -> None:
        """After `stop_reading`: send one frame of any size, and close."""
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(self._for_wire(frame))
            self._transport.close()

    def finish(self) -> None:
        """Send the buffered data, then close. The caller waits for `closed` with a timeout, then calls `give_up`."""
        if self.failure or self._transport is None:
            return
        self.failure = "closed here"
        # Half-close: a full close with a pong unread would reset the connection, and what we sent last could be lost.
        with contextlib.suppress(OSError, NotImplementedError):
            self._transport.write_eof()
            return
        self._transport.close()

    def _close_after(self, last_words: bytes) -> None:
        assert self._transport is not None
        self._transport.write(last_words)
        self._transport.close()
        if self._deadline is not None:
            self._deadline.cancel()
        self._deadline = self._loop.call_later(FINAL_FRAME_TIMEOUT_S, self.give_up)

    def give_up(self) -> None:
        """Force the connection closed if the peer delays a `finish` or an `abort`."""
        if self._transport is not None:
            self._transport.abort()

    # --- asyncio.Protocol ----------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport = cast("asyncio.Transport", transport)  # uvloop's transport is no subclass of it
        self._transport = transport
        self._socket = transport.get_extra_info("socket")
        self.fd = sockets.descriptor(transport)
        peer_name = transport.get_extra_info("peername")
        if isinstance(peer_name, tuple):
            self.host = peer_name[0]
            self.address = format_address(peer_name[0], peer_name[1])
        if peer_name is not None and peer_name == transport.get_extra_info("sockname"):
            # Dialling an unused port in the ephemeral range can connect the socket to itself.
            self.abort("connected to itself")
            return
        transport.set_write_buffer_limits(high=self._buffered_bytes_max)
        self._set_socket_options()
        if self.failure:
            transport.abort()
            return
        self._deadline = self._loop.call_later(self._handshake_timeout_s, self._handshake_timed_out)
        assert self._handshake is not None
        if self._tls is not None:
            self._use_tls(self._tls)
        greeting = (self._tls or self._handshake).start()
        if greeting:
            transport.write(greeting)

    def data_received(self, data: bytes) -> None:
        if self.failure:
            return
        self.received_bytes += len(data)
        if len(data) >= BULK_READ_BYTES:
            self._read_bulk(len(data))
        if self._handshake is None or not self._queue_for_tls(data):
            self._receive(data)

    def _receive(self, data: bytes) -> None:
        try:
            if self._handshake is not None:
                data = self._shake_hands(data)
                texts = [data] if data else []
            else:
                texts = [data] if self._tls is None else self._decrypt(data)
            if not texts:
                return
            self._alive_at = self._loop.time()
            assert self._decoder is not None
            frames = []
            for text in texts:
                frames += self._decoder.feed(text)
            if frames:
                self._take(frames)
        except (CorruptFrame, CorruptEntry) as error:
            log.warning("closing a connection after invalid data %s reason=%s", self._facts(), error)
            self.abort(f"garbage: {error}")
        except Exception as error:
            self.abort(f"internal error: {error!r}")
            self._owner.failed(error)

    def _decrypt(self, records: bytes) -> list[bytes]:
        assert self._tls is not None
        try:
            return self._tls.decrypt_parts(records)
        except ssl.SSLError as error:
            reason = describe_error(error)
            log.warning("closing a connection after invalid data %s reason=%s", self._facts(), reason)
            self.abort(f"garbage: {reason}", tell=False)  # nothing can be encrypted any more
            return []

    def _read_bulk(self, count: int) -> None:
        """Pause reading until the next pass of the loop if this one has read a lot, so that timers can run."""
        if not self._round_bytes:
            self._loop.call_soon(self._next_round)
        before, self._round_bytes = self._round_bytes, self._round_bytes + count
        if before < ROUND_BYTES_MAX <= self._round_bytes and self._transport is not None:
            self._transport.pause_reading()

    def _next_round(self) -> None:
        paused, self._round_bytes = self._round_bytes >= ROUND_BYTES_MAX, 0
        if paused and self._transport is not None and not self._transport.is_closing():
            self._transport.resume_reading()

    def pause_writing(self) -> None:
        """Do nothing: `send` checks the transport's buffer itself."""

    def resume_writing(self) -> None:
        """Do nothing; see `pause_writing`."""

    def eof_received(self) -> bool:
        if not self.failure:
            self.failure = "closed by peer"
            self.by_peer = True
        if self._transport is not None:
            self._transport.abort()  # nothing that is still buffered will be read
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
        if not self.failure:
            self.failure = str(exc) if exc is not None else "closed"
            self.by_peer = isinstance(exc, ConnectionError)
        self._transport = None
        self._socket = None
        self.fd = self._tls_fd = -1
        self._decoder = None
        self.settled.set()
        self._owner.lost(self)
        self.closed.set()

    # --- handshake -----------------------------------------------------------------------------------------------

    def _use_tls(self, tls: TlsStream) -> None:
        self._tls = tls
        self._tls_fd, self.fd = self.fd, -1

    def _queue_for_tls(self, data: bytes) -> bool:
        """Keep `data` for `continue_handshake` if this is an acceptor and the dialler speaks TLS. False otherwise."""
        if self._tls_key is None:
            return False
        if self._tls is None:
            if not is_tls(data):
                self._tls_key = None  # the first byte decides
                return False
            self._use_tls(self._tls_key.accept())
        if self.received_bytes > UNPROVEN_BYTES_MAX:
            self._refuse(HandshakeRefused(Reason.GARBAGE, f"a handshake of more than {UNPROVEN_BYTES_MAX} bytes"))
        else:
            self._queued += data
            self._owner.queue_handshake(self)
        return True

    def continue_handshake(self) -> None:
        """Process the TLS data that has arrived since `Owner.queue_handshake` was called."""
        data, self._queued = self._queued, b""
        if not self.failure:
            self._receive(data)

    def _refuse(self, refused: HandshakeRefused) -> None:
        self.refusal = refused
        self.failure = f"refused{' by peer' if refused.by_peer else ''}: {refused.text}"
        self._close_after(refused.answer)

    def _shake_hands(self, data: bytes) -> bytes:
        """Pass `data` to the handshake; return any frame bytes that follow its end."""
        handshake = self._handshake
        assert handshake is not None
        assert self._transport is not None
        try:
            answer = handshake.receive(data) if self._tls is None else self._tls.shake_hands(handshake, data)
        except HandshakeRefused as refused:
            self._refuse(refused)
            return b""
        if answer:
            self._transport.write(answer)
        who = handshake.established
        if who is None:
            return b""
        assert self._deadline is not None
        self._deadline.cancel()
        self._deadline = None
        self._handshake = None
        self.who = who
        self.established_at = self._alive_at = self._loop.time()
        small = who.channel in (Channel.CONTROL, Channel.ACKNOWLEDGEMENT)
        self._decoder = FrameDecoder(CONTROL_FRAME_BYTES_MAX if small else self._frame_bytes_max)
        if self.dialled and who.channel is Channel.CONTROL:
            self._prefer()
        self.settled.set()
        return who.rest if self._owner.established(self, who) else b""

    def _handshake_timed_out(self) -> None:
        if self._transport is not None and not self.failure:
            self.refusal = HandshakeRefused(Reason.UNSPECIFIED, f"no handshake within {self._handshake_timeout_s:g} s")
            self.failure = self.refusal.text
            self._transport.abort()

    # --- frames --------------------------------------------------------------------------------------------------

    def _take(self, frames: list[tuple[int, bytes, bytes]]) -> None:
        for frame in frames:
            if frame[0] >= FRAME_TRANSPORT_FIRST:
                break
        else:
            self._pass_on(frames)
            return
        for type, head, _ in frames:
            if type >= FRAME_TRANSPORT_FIRST:
                self._take_own(type, head)
        self._pass_on([frame for frame in frames if frame[0] < FRAME_TRANSPORT_FIRST])

    def _pass_on(self, frames: list[tuple[int, bytes, bytes]]) -> None:
        if frames:
            if self.dialled:
                raise CorruptFrame(f"a frame of type {frames[0][0]} against the direction")
            self.received_frames += len(frames)
            self._owner.frames_received(self, frames)

    def _take_own(self, type: int, head: bytes) -> None:
        if self._transport is None:
            return
        if type == FRAME_PING and not head and not self.dialled:
            # A correct peer has one ping outstanding at most. Do not buffer pongs for one that floods us.
            if self._transport.get_write_buffer_size() < CONTROL_BUFFER_BYTES_MAX:
                self._write(self._for_wire(_PONG))
        elif type == FRAME_PONG and not head and self._ping_end:
            self._ping_end = 0
            self.round_trips_s.append(time.monotonic() - self._pinged_at)
        elif type == FRAME_REMOVED and len(head) == 8 and self.dialled:
            self._owner.removal_reported(self, int.from_bytes(head, "big"))
        elif type == FRAME_CLOSE:
            self.failure = f"closed by peer: {head.decode('utf-8', 'replace')[:_CLOSE_TEXT_BYTES_MAX]!r}"
            self._transport.abort()
        else:
            raise CorruptFrame(f"a frame of type {type} and {len(head)} bytes out of place")

    # --- liveness ------------------------------------------------------------------------------------------------

    def answers(self, now: float) -> bool:
        """True if the peer has shown a sign of life on this connection within `silence_limit_s`."""
        return now - self._alive_at < self._silence_limit_s

    def is_prompt(self) -> bool:
        """True if the last ping was answered within `PROMPT_S`."""
        return not self._ping_end and bool(self.round_trips_s) and self.round_trips_s[-1] < PROMPT_S

    def watch(self, now: float, *, was_asleep: bool, in_touch: bool = False) -> None:
        """Send a ping, or close the connection if it is dead. Call this several times per `silence_limit_s`.

        `was_asleep`: this process was paused and may have caused the silence, so the timeout restarts. `in_touch`: the
        peer responds on another connection.
        """
        if self.who is None or self.failure or self._transport is None:
            return
        if self._tls is not None and self.sent_bytes >= KEY_BYTES_MAX:
            self.abort("its TLS key has encrypted enough; a new connection gets a new one")
            return
        if was_asleep:
            self._alive_at = now
        if self.dialled:
            acknowledged = self.sent_bytes
            if self._ping_end or acknowledged != self._last_ping_end:  # otherwise the last pong proves that all arrived
                acknowledged -= self._transport.get_write_buffer_size() + self._unacknowledged()
            if acknowledged > self._acknowledged and acknowledged < self._ping_end:
                self._alive_at = now  # slow, but moving; our ping is still behind bulk
            elif in_touch and acknowledged >= self._ping_end and now - self._ping_at < HELD_LIMIT_S:
                # The ping was acknowledged but not answered: a tunnel or proxy has buffered bulk data ahead of it.
                self._alive_at = now
            self._acknowledged = acknowledged
            if not self._ping_end and self._needs_ping(now):
                # Not the loop's clock: uvloop's counts whole milliseconds, and does not advance within a pass.
                self._pinged_at = time.monotonic()
                self._ping_at = now
                ping = self._for_wire(_PING)
                (self._lent or self._transport.write)(ping)
                self.sent_bytes += len(ping)
                self._ping_end = self._last_ping_end = self.sent_bytes
        silence_s = now - self._alive_at
        # The accepting side waits longer: it only cleans up, and leaves the decision to the dialler.
        if silence_s >= self._silence_limit_s * (1 if self.dialled else 3):
            self.abort(f"no sign of life for {silence_s:.1f} s", tell=False)

    def _needs_ping(self, now: float) -> bool:
        """True unless this is an idle connection that had a ping lately. The control connection always needs one."""
        assert self.who is not None
        if self.who.channel is Channel.CONTROL or self.sent_bytes != self._last_ping_end:
            return True
        return now - self._ping_at >= IDLE_PING_SHARE * self._silence_limit_s

    def _unacknowledged(self) -> int:
        if self._socket is None or not sys.platform.startswith("linux"):
            return 0
        try:
            return int(struct.unpack("i", fcntl.ioctl(self._socket.fileno(), _SIOCOUTQ, b"\0\0\0\0"))[0])
        except OSError:
            return 0

    # --- socket --------------------------------------------------------------------------------------------------

    def _set_socket_options(self) -> None:
        limit_s = max(1, round(self._silence_limit_s))
        self._set_option(socket.IPPROTO_TCP, "TCP_NODELAY", 1)
        self._set_option(socket.SOL_SOCKET, "SO_KEEPALIVE", 1)
        self._set_option(socket.IPPROTO_TCP, "TCP_KEEPIDLE", limit_s)
        self._set_option(socket.IPPROTO_TCP, "TCP_KEEPINTVL", 1)
        self._set_option(socket.IPPROTO_TCP, "TCP_KEEPCNT", limit_s)
        self._set_option(socket.IPPROTO_TCP, "TCP_USER_TIMEOUT", round(self._silence_limit_s * 1000))

    def _prefer(self) -> None:
        """Give heartbeats priority over bulk data in this host's network queues too."""
        self._set_option(socket.SOL_SOCKET, "SO_PRIORITY", _NO_DELAY_PRIORITY)

    def _set_option(self, level: int, name: str, value: int) -> None:
        option = getattr(socket, name, None)
        if option is not None and self._socket is not None:
            with contextlib.suppress(OSError):  # e.g. the transport is not a TCP socket
                self._socket.setsockopt(level, option, value)

    def _facts(self) -> str:
        peer = self.who.peer if self.who is not None else NodeId("?")
        channel = self.who.channel.name.lower() if self.who is not None else "?"
        return f"peer={peer} channel={channel} direction={self.direction} address={self.address}"
