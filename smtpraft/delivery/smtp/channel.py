"""The connection to an SMTP or LMTP server: writes bytes, parses replies, and watches their timeouts.

The coroutines that wait on it are in `session`.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections import deque
from collections.abc import Callable
from typing import Final, cast

from smtpraft.delivery import laststep
from smtpraft.delivery.attempt import Reply
from smtpraft.delivery.tls.layer import ClientLayer
from smtpraft.runtime import sockets

REPLIES_AHEAD_MAX: Final = 1000  # limits the buffering of unsolicited replies
REPLY_LINE_BYTES_MAX: Final = 2048  # longer lines are truncated; RFC 5321 §4.5.3.1.5 requires 512
REPLY_BYTES_MAX: Final = 64 * 1024
REPLY_LINES_MAX: Final = 500
LINES_AT_ONCE_MAX: Final = 5000  # per read: 50 for each recipient of a transaction
UNREAD_CHARS_MAX: Final = 1024 * 1024  # all unread replies together
REPLIES_CACHED_MAX: Final = 8

_TCP_NOTSENT_LOWAT: Final = getattr(socket, "TCP_NOTSENT_LOWAT", 25)  # a Python built with old headers lacks the name
_new_tuple: Final = tuple.__new__  # makes a named tuple without its `__new__`, which is Python code


class ServerChannel:
    """The state of one connection, and the methods of its `asyncio.Protocol`."""

    def __init__(self, lmtp: bool) -> None:
        self._lmtp = lmtp
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        """The transport to write to: the socket's, or the TLS layer on it."""
        self._socket: asyncio.Transport | None = None
        self._fd = -1
        """The descriptor of `_socket`. Inside TLS, only whole records may be written to it."""
        self._layer: ClientLayer | None = None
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
        self.in_transaction = False
        """True if the server has an envelope that no message has followed yet."""
        self.awaits_results = False
        """True from the write of a final dot until all its replies have come."""
        self.next_has_begun = False
        """True if the next transaction's envelope was sent, so that replies to it may be buffered."""
        self.is_spent = False
        """True if this connection must not be used for another message."""
        self.messages = 0
        """The number of transactions begun on this connection."""

    @property
    def usable(self) -> bool:
        """True if another command may be sent on this connection."""
        return not self._broken and not self.is_spent and (self.next_has_begun or not self.replies)

    @property
    def is_paused(self) -> bool:
        """True if the transport holds data that the kernel has not taken yet."""
        return self._paused

    def result_count(self, accepted: int) -> int:
        """Return how many replies follow the final dot of a message with `accepted` recipients (RFC 2033 §4.2)."""
        return accepted if self._lmtp else 1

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

    def abort_if_silent(self, silent_s: float) -> None:
        """Abort after `silent_s` without progress; but never after a final dot: the server may have the message."""
        if not self.awaits_results and self._loop.time() - (self._deadline - self._patience_s) >= silent_s:
            self.abort()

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
        self.awaits_results = True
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

    def limit_unsent(self, size_bytes: int) -> None:
        """Let the kernel hold only about this much that it has not sent yet. Data in flight is not limited."""
        if self._fd >= 0 and self._socket is not None and not self._broken:
            raw = self._socket.get_extra_info("socket")
            with contextlib.suppress(OSError):  # a Unix socket has no such option
                raw.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, size_bytes)

    def _complete(self) -> bool:
        if self._broken or len(self.replies) >= self._wanted:
            return True
        return bool(self.replies) and self.replies[-1].code == 421

    def expect(self, timeout_s: float) -> None:
        """Set the timeout for the next reply and each one after it. A timeout breaks the connection."""
        self._patience_s = timeout_s
        self._deadline = self._loop.time() + timeout_s
        self._watch()

    def _watch(self) -> None:
        # One timer serves many waits: it checks the deadline when it fires, and is reset only for an earlier one.
        if self._timer is None or self._deadline < self._timer_at:
            self._set_timer(self._deadline)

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
        self._code = 0
        """The code of the current reply's first line."""
        self._has_bare_line = False
        self.stray = b""
        """The start of the last line of text that was skipped between replies, if any."""
        self.is_strict = False
        """True if a line of text between replies is an error."""
        self._cached: dict[bytes, Reply] = {}
        """A cache of single-line replies: a server sends the same ones for each MAIL, RCPT and DATA."""
        self._group_data = b""
        self._group: list[Reply] = []
        """The last group of single-line replies that came in one read, as the replies to an envelope do. `_group_data`
        holds their bytes.
        """

    @property
    def is_empty(self) -> bool:
        """True if no reply is partly received."""
        return not self._rest and not self._lines

    def feed(self, data: bytes) -> list[Reply]:
        """Return the replies that `data` completes.

        Raises:
            MalformedReply: the data is invalid, and the connection must be closed.
        """
        is_between_replies = not self._rest and not self._line_count
        if is_between_replies and data == self._group_data:
            return self._group[:]
        if len(data) > LINES_AT_ONCE_MAX and data.count(b"\n") > LINES_AT_ONCE_MAX:
            raise MalformedReply(f"more than {LINES_AT_ONCE_MAX} reply lines at once")
        if self._rest:
            data = self._rest + data
        replies: list[Reply] = []
        # A bare LF is accepted as a line end. That is safe, because replies are only read, never passed on.
        lines = data.split(b"\n")
        rest = lines.pop()
        for ended in lines:
            line = ended[:-1] if ended.endswith(b"\r") else ended
            reply = self._cached.get(line) if not self._line_count else None
            if reply is None:
                reply = self._line(line)
            if reply is not None:
                replies.append(reply)
        self._rest = rest[:REPLY_LINE_BYTES_MAX] if rest else b""
        if rest and len(self._rest) == REPLY_LINE_BYTES_MAX and not _code_of(self._rest):
            raise MalformedReply(f"reply line without a code: {self._rest[:80]!a}")
        if is_between_replies and not rest and 1 < len(replies) == len(lines) and len(data) <= REPLY_LINE_BYTES_MAX:
            self._group_data, self._group = data, replies[:]
        return replies

    def _line(self, line: bytes) -> Reply | None:
        code = _code_of(line)
        # Truncated: failing on a long 250 would cause a duplicate.
        text = (line[4:] if code else line)[:REPLY_LINE_BYTES_MAX]
        self._size += len(text) + 4
        self._line_count += 1
        if self._size > REPLY_BYTES_MAX:
            raise MalformedReply(f"reply longer than {REPLY_BYTES_MAX} bytes")
        if self._line_count > REPLY_LINES_MAX:
            raise MalformedReply(f"reply longer than {REPLY_LINES_MAX} lines")
        if not code:
            self._line_without_code(text)
            return None
        if not self._lines:
            self._code = code
        elif self._has_bare_line and code != self._code:
            # The line without a code was the end of that reply, and this is the reply to another command.
            raise MalformedReply(f"reply {self._code} has no last line")
        self._lines.append(text)
        if len(line) > 3 and line[3] == ord("-"):
            return None
        reply = _new_tuple(Reply, (code, b"\n".join(self._lines).decode("utf-8", "replace")))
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


def _code_of(line: bytes) -> int:
    """Return the code of a reply line, from 200 to 599, or 0 if it has none."""
    if len(line) < 3 or (len(line) > 3 and line[3] not in b" \t-"):
        return 0
    code = 0
    for place in range(3):
        digit = line[place] - ord("0")
        if not 0 <= digit <= 9:
            return 0
        code = 10 * code + digit
    return code if 200 <= code < 600 else 0
