"""One SMTP connection below its commands: bytes in and out, time limits, the beginning and the end.

It stands in for the stream reader and the timers of aiosmtpd's `SMTP`, which do one write per reply line, one timer per
command, and cancel whatever runs when the client hangs up.

- Replies are collected and leave in one write, when all that the client has said is answered (RFC 2920 §3.2).
- Nobody cancels a session when its client leaves: a message that was handed over is waited for, and its result logged.
- While a session is busy its client is not read from; what it says meanwhile waits in the kernel.
- Sessions share the loop by time (`turns`): every step of a session's task is metered.
- No timer is set per command: the server looks at every session now and then.
- After a last reply the connection is half closed and read on for a moment; a close with unread input would be a reset,
  and a reset makes the client's kernel throw our reply away.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Any, TypeVar, cast

from aiosmtpd.smtp import SMTP

from smtpraft.logins.conversation import Conversation
from smtpraft.smtp.chunks import Chunks
from smtpraft.smtp.host import SessionHost
from smtpraft.smtp.scan import ContentReader
from smtpraft.smtp.state import (
    CLOSE_S,
    DATA_BYTES_PER_S_MIN,
    DATA_GRACE_S,
    LINGER_S,
    QUESTION_S,
    STRESS_TIMEOUT_S,
    Client,
    SessionOver,
    Transaction,
)

log = logging.getLogger(__name__)

_T = TypeVar("_T")


class AiosmtpdConnection(SMTP):
    """aiosmtpd's `SMTP` with its Session, Envelope and hooks, and our own way of moving bytes.

    Created by the listener for each connection; lives until both its task and its transport have ended.
    """

    session: Client
    envelope: Transaction
    transport: asyncio.Transport | None
    listener = ""
    """Which of `smtp.listen` the client came to."""
    replied: asyncio.Future[str]

    def __init__(self, host: SessionHost, loop: asyncio.AbstractEventLoop) -> None:
        # Not super().__init__: it inspects every member of the handler and of itself, for each connection.
        self.loop = loop
        self.hostname = host.settings.hostname
        self.event_handler = host.handler
        self.enable_SMTPUTF8 = True
        self.transport = None
        self._handle_hooks = host.hooks
        self._host = host
        self._settings = host.settings
        self._statistics = host.statistics
        self._turns = host.turns
        self._received = b""
        self._replies: list[bytes] = []
        self._waiter: asyncio.Future[None] | None = None
        self._reading_paused = False
        self._writing_paused = False
        self._eof = False
        self._lost = False
        self._closing = False
        self._timed_out = False
        self._waiting_since = loop.time()
        self._wait_max_s = host.settings.command_timeout_s
        self._wait_max_stressed_s = STRESS_TIMEOUT_S
        self._content: ContentReader | Chunks | None = None  # while it is received
        self._content_since = 0.0
        self._loan = host.memory.loan()
        self._handler_coroutine: asyncio.Task[None] | None = None
        self._hears: Callable[[Any, bytes | None], Any] | None = None  # takes the next line of an AUTH exchange
        self._conversation: Conversation | None = None

    # What the transport calls.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport = cast(asyncio.Transport, transport)
        peer = transport.get_extra_info("peername")
        admitted = self._host.admit(self, peer)
        if isinstance(admitted, str):
            self._lost = True  # nothing to forget
            log.info("connection refused client=%r reply=%r", peer, admitted)
            transport.write(admitted.encode() + b"\r\n")
            transport.close()
            return
        self.session = admitted
        self.envelope = Transaction()
        self._handler_coroutine = self.loop.create_task(self._serve(), name="smtp-session")

    async def _serve(self) -> None:
        await self._turns.metered(self._handle_client())

    def data_received(self, data: bytes) -> None:
        if self._closing or self._lost:
            return  # read only so that the last reply arrives
        self._received = self._received + data if self._received else data
        if self._waiter is None:
            self._pause_reading()  # busy: what it says now can wait in the kernel
        else:
            self._wake()

    def eof_received(self) -> bool:
        self._eof = True
        self._wake()
        if self._closing and self.transport is not None:
            self.transport.close()
        return True  # it may have closed only its half: commands it has sent are answered

    def connection_lost(self, error: Exception | None) -> None:
        if self._lost:
            return
        self._lost = True
        self.transport = None
        self._wake()
        if self._handler_coroutine is None or self._handler_coroutine.done():
            self._host.forget(self)

    def pause_writing(self) -> None:
        self._writing_paused = True

    def resume_writing(self) -> None:
        self._writing_paused = False
        self._wake()

    # What the server and the hooks ask.

    @property
    def gone(self) -> bool:
        """True if the client has left."""
        return self._lost

    @property
    def waits(self) -> bool:
        """True if the session waits for its client alone."""
        return self._waiter is not None

    @property
    def over(self) -> bool:
        """True if the session has ended. Its connection may still have to."""
        return self._closing

    def answer_message(self, envelope: Transaction, reply: str) -> None:
        """Take the reply to the final dot, which `MailHandler.handle_DATA` waits for."""
        if not self.replied.done():
            self.replied.set_result(reply)

    def wait_anew(self) -> None:
        """Let the time begin again that a client is made to wait for the reply to its final dot."""
        if not self._closing:
            self._start_wait(self._wait_max_s)

    def drain(self) -> None:
        """Say 421 now if the session is idle, or as soon as the message under way is answered."""
        if self._content is None:
            self._wake()

    def abort(self) -> None:
        """Cut the connection. What was handed over goes on and is waited for."""
        if self.transport is not None:
            self.transport.abort()

    def abandon(self) -> None:
        """Cut the connection and wait for nothing: the server closes."""
        self.abort()
        if self._handler_coroutine is not None:
            self._handler_coroutine.cancel()

    def check_time(self, now: float, stressed: bool) -> None:
        """Act if the client has taken too long. Called now and then for every session: no timer is set per command."""
        overdue = now - self._waiting_since > (self._wait_max_stressed_s if stressed else self._wait_max_s)
        content = self._content or self.envelope.chunks
        if content is not None and not overdue:
            content_s = now - self._content_since - DATA_GRACE_S
            overdue = content_s > content.size_bytes / DATA_BYTES_PER_S_MIN
            if self._waiter is not None and self._host.memory.gives_way(self._loan, now):
                log.info("content dropped client=%s reason='others wait for its memory'", self.session.client_host)
                content.forget()
                self._host.memory.release(self._loan)
        if not overdue:
            return
        if self._closing or self._waiter is None or self._writing_paused:
            # It does not take our last words, or our replies; or the commit is overdue, and then only the client's
            # repeating can mend it (RFC 1047).
            self.abort()
            return
        self._timed_out = True
        self._wake()

    # Input and output.

    def _wake(self) -> None:
        waiter = self._waiter
        if waiter is not None:
            self._waiter = None
            if not waiter.done():
                waiter.set_result(None)

    def _pause_reading(self) -> None:
        if not self._reading_paused and self.transport is not None and not self.transport.is_closing():
            self._reading_paused = True
            self.transport.pause_reading()

    def _start_wait(self, wait_max_s: float, wait_max_stressed_s: float | None = None) -> None:
        self._waiting_since = self.loop.time()
        self._wait_max_s = wait_max_s
        self._wait_max_stressed_s = wait_max_s if wait_max_stressed_s is None else wait_max_stressed_s

    async def _read(self) -> bytes:
        """Return what the client says next. If that must be waited for, all it has said so far is answered first.

        Raises:
            SessionOver: it has gone, or has been silent for too long, or (between messages) the server drains.
        """
        while True:
            if self._lost:
                raise SessionOver(reason="connection lost")
            if self._timed_out:
                self._statistics.timeouts += 1
                raise SessionOver(f"421 4.4.2 {self.hostname} Error: timeout exceeded", reason="timeout")
            if self._host.draining and self._content is None:
                raise SessionOver(f"421 4.3.2 {self.hostname} Service shutting down", reason="draining")
            if self._received and not self._writing_paused:
                data = self._received
                self._received = b""
                return data
            if self._eof and not self._received:
                raise SessionOver(reason="end of input")
            if self._reading_paused and not self._received:
                self._reading_paused = False
                assert self.transport is not None
                self.transport.resume_reading()
            self._flush()
            self._waiter = self.loop.create_future()
            await self._waiter

    def _flush(self) -> None:
        if self._replies:
            if self.transport is not None and not self._lost:
                self.transport.write(b"".join(self._replies))
            self._replies.clear()

    def _reply(self, reply: str) -> None:
        """Answer with one line, without its CRLF. It leaves with the next flush."""
        self._replies.append(reply.encode() + b"\r\n")

    async def push(self, status: str | bytes) -> None:
        """The same, for hooks."""
        self._replies.append((status.encode() if isinstance(status, str) else status) + b"\r\n")

    async def _ask(
        self, question: Callable[[Callable[[_T], None]], None], go_on: Callable[[_T], Any], verb: bytes
    ) -> None:
        """Wait for a look-up that a command needs, and call `go_on` with the answer."""
        answered: asyncio.Future[_T] = self.loop.create_future()
        question(lambda answer: None if answered.done() else answered.set_result(answer))
        if not answered.done():
            self._flush()
            self._start_wait(QUESTION_S)
        waiting = go_on(await answered)
        if waiting is not None:
            await waiting

    def _finish(self, last_reply: str, polite: bool) -> None:
        if last_reply:
            self._reply(last_reply)
        self._content = None
        self._received = b""
        self._closing = True
        if self._conversation is not None:
            self._conversation.end()
        self._handler_coroutine = None
        if self._lost or self.transport is None:
            self._host.forget(self)
            return
        spoke = bool(self._replies)
        self._flush()
        if polite or not spoke or self._eof or self.transport.is_closing():
            self._start_wait(CLOSE_S)
            self.transport.close()
            return
        self._start_wait(LINGER_S)
        self.transport.write_eof()
        if self._reading_paused:
            self._reading_paused = False
            self.transport.resume_reading()
