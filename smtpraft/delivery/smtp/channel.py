"""The bytes of a connection to a server: writes them, has them parsed into replies, and watches the timeouts.

`ServerChannel` knows no protocol. The coroutines that wait on it are in `connection`. `ReplyParser` reads SMTP.
"""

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


class ServerParser:
    """Turns the bytes of one protocol into replies."""

    def __init__(self, closing_code: int = 0) -> None:
        self.closing_code = closing_code
        """The code of a reply after which the server closes the connection, if the protocol has one."""
        self.stray = b""
        """The start of the last text that was skipped between replies, if any."""

    @property
    def is_empty(self) -> bool:
        """True if no reply is partly received."""
        raise NotImplementedError

    def feed(self, data: bytes) -> list[Reply]:
        """Return the replies that `data` completes.

        Raises:
            MalformedReply: the data is invalid, and the connection must be closed.
        """
        raise NotImplementedError


class ServerChannel:
    """The state of one connection, and the methods of an `asyncio.Protocol`, which a compiled class cannot extend."""

    def __init__(self, parser: ServerParser) -> None:
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        """The transport to write to: the socket's, or the TLS layer on it."""
        self._socket: asyncio.Transport | None = None
        self._fd = -1
        """The descriptor of `_socket`. Inside TLS, only whole records may be written to it."""
        self._layer: ClientLayer | None = None
        self._parser = parser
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
        self._on_late: Callable[[], None] | None = None
        """Called once at the deadline, in place of breaking the connection."""
        self.in_transaction = False
        """True while the server has the beginning of a message, and has not answered its end."""
        self.awaits_results = False
        """True from the write of a final dot until all its replies have come."""
        self.has_follower = False
        """True if the next message was begun behind a final dot, so that replies to it may be buffered."""
        self.is_spent = False
        """True if this connection must not be used for another message."""
        self.messages = 0
        """The number of transactions begun on this connection."""

    @property
    def usable(self) -> bool:
        """True if another command may be sent on this connection."""
        return not self._broken and not self.is_spent and (self.has_follower or not self.replies)

    def quit(self) -> None:
        """Close the connection."""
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

    def write_dot(self, data: bytes, may_complete: Callable[[], bool]) -> int | None:
        """Check the lease, and write `data`, which holds a final dot, to the kernel. Every final dot is sent here.

        With TLS, `data` is a sealed record. Return None if `may_complete` returns False, otherwise the number of bytes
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
        return bool(self.replies) and self.replies[-1].code == self._parser.closing_code

    def expect(self, timeout_s: float) -> None:
        """Set the timeout for the next reply and each one after it. A timeout breaks the connection."""
        self._patience_s = timeout_s
        self._deadline = self._loop.time() + timeout_s

    def wait_longer(self, timeout_s: float) -> None:
        """Give the running wait a new timeout. For `_on_late`."""
        self.expect(timeout_s)
        self._watch()

    def _changed(self) -> asyncio.Future[None]:
        """Return a future for the wanted replies, a disconnect or a drained buffer. The caller resets `_waiter`.

        At the deadline, the connection is broken.
        """
        self._watch()
        self._waiter = self._loop.create_future()
        return self._waiter

    def _take_replies(self, count: int) -> list[Reply]:
        """Remove and return the next `count` replies, or as many as have come."""
        unread = self.replies
        replies: list[Reply] = []
        while unread and len(replies) < count:
            replies.append(unread.popleft())
        if replies and replies[-1].code == self._parser.closing_code:
            self._close(f"connection closed by the server ({replies[-1].code})")
        if self._parser.stray and len(replies) < count:
            return []  # the skipped text may have been a reply, so the others cannot be matched to their commands
        return replies

    def _watch(self) -> None:
        # One timer serves many waits: it checks the deadline when it fires, and is reset only for an earlier one.
        if not self._broken and (self._timer is None or self._deadline < self._timer_at):
            self._set_timer(self._deadline)

    def _set_timer(self, at: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = at
        self._timer = self._loop.call_at(at, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        if self._waiter is None:
            return
        if self._loop.time() < self._deadline:
            self._set_timer(self._deadline)
            return
        if (on_late := self._on_late) is not None:
            self._on_late = None
            on_late()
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
        self.wake()

    def wake(self) -> None:
        """Let the coroutine that waits on this connection look again."""
        waiter = self._waiter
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
            if self._complete():
                self.wake()

    def _count_unread(self) -> int:
        self._uncounted_bytes = 0
        return sum([len(reply.text) for reply in self.replies])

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
        self.wake()


class MalformedReply(ValueError):
    """The server sent something that is not a valid reply, or is too long."""


class ReplyParser(ServerParser):
    """An incremental parser of replies: 3DIGIT "-" text CRLF … 3DIGIT " " text CRLF (RFC 5321 §4.2).

    A line without a code does not end the session, as in Postfix. Inside a reply it is part of the text, and between
    replies it is skipped. Either way it counts against the limits of a reply.
    """

    def __init__(self) -> None:
        ServerParser.__init__(self, closing_code=421)  # RFC 5321 §3.8
        self._rest = b""
        self._lines: list[bytes] = []
        self._line_count = 0
        self._size = 0
        self._code = 0
        """The code of the current reply's first line."""
        self._has_bare_line = False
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
        return not self._rest and not self._lines

    def feed(self, data: bytes) -> list[Reply]:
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
