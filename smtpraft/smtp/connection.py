"""The connection below an SMTP session: input and output, time limits, and closing.

It uses no streams, tasks or futures. Input is processed in the callback that delivers it, and the reply to a final
dot is written in the callback that reports the commit.

- Replies are buffered, and sent in one write when all received commands are answered (RFC 2920 §3.2).
- A disconnect undoes nothing: the session still waits for a submitted message and logs its result.
- A busy session does not read, so further input waits in the kernel.
- Sessions share the event loop by time (`LoopBudget`). Input that arrives after the budget is spent waits for a turn.
- There is no timer per command. The server calls `check_time` on every session periodically.
- After the last reply the connection is half closed, and input is discarded for a moment. Closing with unread input
  would send a reset, which makes the client's kernel drop our reply.

A node rarely runs a full garbage collection, so no reference cycle may hold a session or its content.

Input in clear text goes through a buffer that all sessions share. The TLS layer calls `data_received`.
"""

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from typing import Any, Final, TypeVar, cast

from smtpraft.protocols.tls.server import ServerLayer
from smtpraft.smtp.chunks import Chunks
from smtpraft.smtp.host import SessionHost
from smtpraft.smtp.memory import Request
from smtpraft.smtp.proxy import Peer
from smtpraft.smtp.scanner import CommandLines, ContentReader
from smtpraft.smtp.state import (
    CLOSED,
    COMMAND,
    COMMITTING,
    CONTENT,
    SUBMITTING,
    TRANSITIONS,
    WAITING,
    Client,
    SessionOver,
    SessionState,
    Transaction,
)

log = logging.getLogger("smtpraft.smtp.protocol")

QUEUED_READ_BYTES: Final = 8 * 1024  # content that is read while a pass has no time left; the rest waits in the kernel
STRESS_TIMEOUT_S: Final = 10.0  # for idle clients while connections are scarce; Postfix: smtpd_timeout under stress
DATA_GRACE_S: Final = 600.0
DATA_BYTES_PER_S_MIN: Final = 100  # averaged over a message, after the grace period; Postfix has 500 under stress
MEMORY_WAIT_S: Final = 60.0  # before the 354, for which a client waits two minutes (RFC 5321 §4.5.3.2.4)
CONTENT_WAIT_S: Final = 150.0  # within a message: a client waits three minutes to send a block (§4.5.3.2.5)
LOOKUP_S: Final = 120.0  # a backstop: every lookup and check has a shorter timeout of its own
LINGER_S: Final = 2.0
CLOSE_S: Final = 10.0  # for a client that does not read our last reply

_T = TypeVar("_T")


class ClientConnection:
    """An asyncio buffered protocol for one client. `SmtpSession` derives from it and implements the commands."""

    session: Client

    def __init__(self, host: SessionHost, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.hostname = host.settings.hostname
        self.listener = ""
        """The name of the listener that accepted the connection."""
        self.proxied: Peer | None = None
        """The client named in a PROXY header, if there was one."""
        self.transport: asyncio.Transport | None = None
        self.envelope = Transaction()
        self._host = host
        self._handler = host.handler
        self._settings = host.settings
        self._statistics = host.statistics
        self._memory = host.memory
        self._buffer = host.buffer
        self._turns = host.turns
        self._unread = b""  # input that waits for a turn; reading is paused meanwhile
        self._queues_read = False  # the current read goes to `_unread`
        self._lines = CommandLines()
        self._replies: list[bytes] = []
        self._state = COMMAND
        self._state_before_wait = COMMAND
        self._content: ContentReader | Chunks | None = None  # while content is being received
        self._content_since = 0.0
        self._reading_paused = False
        self._writing_paused = False
        self._eof = False
        self._lost = False
        self._loan = host.memory.loan()
        self._request: Request | None = None  # a pending request for memory
        self._request_timer: asyncio.Handle | None = None  # ends the wait for memory
        self._command_s = host.settings.command_timeout_s
        self._command_stressed_s = min(self._command_s, STRESS_TIMEOUT_S)
        self._wait_for_command()

    # Called by the transport.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport = cast(asyncio.Transport, transport)
        peer = transport.get_extra_info("peername")
        admitted = self._host.admit(self, self.proxied or peer)
        if isinstance(admitted, str):
            self._lost = True  # it was never admitted, so `connection_lost` has nothing to do
            self._enter(CLOSED)
            log.info("connection refused client=%r reply=%r", peer, admitted)
            transport.write(admitted.encode() + b"\r\n")
            transport.close()
            return
        self.session = admitted
        if admitted.denial:
            self._enter(CLOSED)
            log.info("connection refused client=%r reply=%r", self.proxied or peer, admitted.denial)
            transport.write(admitted.denial.encode() + b"\r\n")
            self._start_wait(CLOSE_S)  # the host closes the connection after the handshake
            return
        self._wait_for_command()
        try:
            self._greet()
        except Exception as error:
            self._fail(error)

    def get_buffer(self, sizehint: int) -> memoryview:
        # Decided here, once: the read itself may spend the rest of the pass.
        self._queues_read = bool(self._unread) or (self._turns.is_spent and not self._is_busy())
        if self._state is not CONTENT:
            return self._buffer
        if self._queues_read:
            return self._buffer[:QUEUED_READ_BYTES]
        self._turns.begin()  # the read of content counts too
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        if not self._queues_read:
            if self._state is CONTENT:
                self._turns.end()
            self.data_received(self._buffer[:nbytes].tobytes())
        elif not (self._state is CLOSED or self._lost):
            if not self._unread:
                self._turns.wait(self._take_unread)
            self._unread += self._buffer[:nbytes]
            self._pause_reading()

    def _take_unread(self) -> None:
        """Process the input that waited for a turn, as if the transport had just received it."""
        data, self._unread = self._unread, b""
        if data:
            self._resume_reading()
            self.data_received(data)

    def data_received(self, data: bytes) -> None:
        """Process input at once. The caller has waited for its turn."""
        if self._state is CLOSED or self._lost:
            return  # discarded; reading it avoids a reset
        if self._state is CONTENT:
            self._run(self._take_content, data)
            return
        self._lines.feed(data)
        if self._is_busy() or self._writing_paused:
            self._pause_reading()
        else:
            self._run()

    def eof_received(self) -> bool:
        self._take_unread()
        self._eof = True
        if self._state is CLOSED:
            if self.transport is not None:
                self.transport.close()
        elif not self._is_busy() and not self._lost:
            self._run()
        return True  # the client may have closed only its sending side, and still reads replies

    def connection_lost(self, error: Exception | None) -> None:
        if self._lost:
            return
        self._lost = True
        self.transport = None
        if self._state is CLOSED:
            self._host.admission.forget(self)
        elif self._state is not COMMITTING:
            log.debug("session over client=%s reason='connection lost'", self.session.client_host)
            self._finish("", False)

    def pause_writing(self) -> None:
        self._writing_paused = True

    def resume_writing(self) -> None:
        self._writing_paused = False
        if not self._is_busy() and not self._lost:
            self._run()

    # Called by the server and the handler.

    @property
    def gone(self) -> bool:
        """True if the client has disconnected."""
        return self._lost

    @property
    def waits(self) -> bool:
        """True if the session is waiting only for input from its client."""
        return not (self._is_busy() or self._unread)

    @property
    def over(self) -> bool:
        """True if the session has ended. Its connection may still be closing."""
        return self._state is CLOSED

    def restart_commit_timer(self) -> None:
        """Restart the time limit for the reply to the final dot."""
        if self._state is COMMITTING:
            self._start_wait(self._wait_max_s)

    def drain(self) -> None:
        """Send 421 now if no transaction is open, or else as soon as that transaction ends."""
        if self.session.denial:
            self.abort()  # it may never finish its handshake
        elif self._content is None and not self._is_busy():
            self._run()

    def abort(self) -> None:
        """Drop the connection. The session still waits for the result of a submitted message."""
        if self.transport is not None:
            self.transport.abort()

    def abandon(self) -> None:
        """Drop the connection and end the session at once, because the server is closing."""
        if self._host.draining and self._state in (COMMAND, CONTENT, WAITING):  # no message is submitted
            self._reply(self._host.stopping_reply)  # RFC 5321 §3.8
            self._flush()
        self.abort()
        if self._state is COMMITTING:
            log.warning("outcome unknown client=%s error='server closed'", self.session.client_host)
        self._finish("", False)

    def check_time(self, now: float, stressed: bool) -> None:
        """Enforce the time limits. `stressed` is true while connections are scarce, and shortens the idle limit."""
        if isinstance(self.transport, ServerLayer):
            self.transport.check_time(now)
        if self._unread:
            return  # the client is waiting for the server
        overdue = now - self._waiting_since > (self._wait_max_stressed_s if stressed else self._wait_max_s)
        content = self._content or self.envelope.chunks
        if content is not None and not overdue:
            content_s = now - self._content_since - DATA_GRACE_S
            overdue = content_s > content.size_bytes / DATA_BYTES_PER_S_MIN
            if not self._is_busy() and self._memory.should_evict(self._loan, now):
                log.info("content dropped client=%s reason='others wait for its memory'", self.session.client_host)
                content.forget()
                self._release()
        if not overdue:
            return
        if self._state is CLOSED or self._is_busy() or self._writing_paused:
            # Either the client does not read our replies, or the commit is overdue. In that case no reply is safe,
            # and the client must send the message again (RFC 1047).
            self.abort()
            return
        self._statistics.timeouts += 1
        log.debug("session over client=%s reason='timeout'", self.session.client_host)
        self._finish(f"421 4.4.2 {self.hostname} Error: timeout exceeded", False)

    # Implemented by the session.

    def _greet(self) -> None:
        raise NotImplementedError

    def _run_commands(self) -> None:
        raise NotImplementedError

    def _take_content(self, data: bytes) -> None:
        raise NotImplementedError

    def _execute(self, verb: bytes, method: Callable[[Any, Any], object], argument: Any) -> None:
        raise NotImplementedError

    def _cancel_pending(self) -> None:
        raise NotImplementedError

    # The state.

    def _enter(self, state: SessionState) -> None:
        assert state in TRANSITIONS[self._state], f"{self._state.name} -> {state.name}"
        self._state = state

    def _is_busy(self) -> bool:
        """True if the session cannot process input now, but will later."""
        state = self._state
        return state is WAITING or state is COMMITTING or state is SUBMITTING

    def _suspend(self) -> None:
        self._state_before_wait = self._state
        self._enter(WAITING)

    def _resume(self, step: Callable[[Any], object], argument: Any) -> None:
        """End a wait and continue with `step(argument)`, unless the session has ended meanwhile."""
        if self._state is WAITING:
            self._enter(self._state_before_wait)
            self._run(step, argument)

    # Used by the session.

    def _run(self, step: Callable[[Any], object] | None = None, argument: Any = None) -> None:
        """Call `step(argument)` if it is given, then execute the buffered commands. Any exception ends the session."""
        if self._state is CLOSED:
            return
        self._turns.begin()
        try:
            if step is not None:
                step(argument)
            self._run_commands()
        except SessionOver as over:
            log.debug("session over client=%s reason=%r", self.session.client_host, over.reason or over.reply)
            self._finish(over.reply, False)
        except Exception as error:
            self._fail(error)
        self._turns.end()

    def _quit(self, reply: str) -> None:
        """End the session at the client's request."""
        log.debug("session over client=%s reason=%r", self.session.client_host, "quit")
        self._finish(reply, True)

    def _fail(self, error: Exception) -> None:
        """Log an unexpected exception and end the session."""
        log.error("session failed client=%s", self.session.client_host, exc_info=error)
        # A 421 would deny a message that may be committed.
        is_unknown = self._state is COMMITTING or self.envelope.handed_over
        self._finish("" if is_unknown else f"421 4.3.0 {self.hostname} Error: internal error", False)

    def _yields_turn(self, commands_done: int) -> bool:
        """True if the next command must wait for another turn. The session is then suspended until `_next_turn`."""
        turns = self._turns
        if not (self._lines.waiting_bytes and (turns.is_spent or (commands_done and turns.is_over()))):
            return False
        if commands_done:
            self._wait_for_command()
        self._suspend()
        turns.wait(self._next_turn, commands_done > 0)
        return True

    def _next_turn(self) -> None:
        if self._state is not WAITING:
            return  # the session has ended meanwhile
        self._enter(self._state_before_wait)
        if self._lost:
            self._finish("", False)
        elif self._writing_paused:
            self._wait_for_command()  # the client must read its replies first
        else:
            self._run()

    def _idle(self) -> None:
        """Send the buffered replies and wait for more input.

        Raises:
            SessionOver: no more input can come, or the server is draining and no transaction is open.
        """
        if self._content is None:
            if self._host.draining:
                self._end_between_transactions()
            if self._lost:
                raise SessionOver(reason="connection lost")
        if self._eof:
            raise SessionOver(reason="end of input")
        if self._reading_paused and not self._unread:
            self._resume_reading()
        if self._replies:
            self._flush()

    def _end_between_transactions(self) -> None:
        """Raise SessionOver unless a transaction is open: few programs repeat a message that breaks after MAIL."""
        if self.envelope.mail_from is None:
            raise SessionOver(self._host.stopping_reply, reason="draining")

    def _resume_reading(self) -> None:
        if self._reading_paused and self.transport is not None and not self.transport.is_closing():
            self._reading_paused = False
            self.transport.resume_reading()

    def _pause_reading(self) -> None:
        if not self._reading_paused and self.transport is not None and not self.transport.is_closing():
            self._reading_paused = True
            self.transport.pause_reading()

    def _start_wait(self, wait_max_s: float) -> None:
        self._waiting_since = self.loop.time()
        self._wait_max_s = self._wait_max_stressed_s = wait_max_s

    def _wait_for_command(self) -> None:
        self._waiting_since = self.loop.time()
        self._wait_max_s = self._command_s
        self._wait_max_stressed_s = self._command_stressed_s

    def _flush(self) -> None:
        replies = self._replies
        if replies:
            if self.transport is not None and not self._lost and not self.transport.is_closing():
                self.transport.write(replies[0] if len(replies) == 1 else b"".join(replies))
            replies.clear()

    def _reply(self, reply: str) -> None:
        """Buffer a reply of one line, given without its CRLF."""
        self._replies.append(reply.encode() + b"\r\n")

    def _wait_for_room(self, size_bytes: int, go_on: Callable[[bool], None]) -> None:
        """Suspend the session until memory is available. Calls `go_on` with True, or with False after a timeout."""
        wait_s = CONTENT_WAIT_S if self._loan.size_bytes else MEMORY_WAIT_S
        self._suspend()
        self._pause_reading()
        self._flush()
        self._start_wait(2 * wait_s)
        self._request = self._memory.request(self._loan, size_bytes, partial(self._room_granted, go_on))
        self._request_timer = self.loop.call_later(wait_s, self._room_wait_ended, go_on)

    def _room_granted(self, go_on: Callable[[bool], None]) -> None:
        assert self._request_timer is not None
        self._request = None
        self._request_timer.cancel()
        # Not at once: the session that released the memory must finish its step first.
        self._request_timer = self.loop.call_soon(self._room_wait_ended, go_on)

    def _room_wait_ended(self, go_on: Callable[[bool], None]) -> None:
        is_granted = self._request is None
        self._request_timer = None
        self._withdraw_request()
        self._resume(go_on, is_granted)

    def _withdraw_request(self) -> None:
        if self._request_timer is not None:
            self._request_timer.cancel()
            self._request_timer = None
        if self._request is not None:
            self._memory.withdraw(self._request)
            self._request = None

    def _ask(self, start: Callable[[Callable[[_T], None]], None], go_on: Callable[[_T], object], verb: bytes) -> None:
        """Start a lookup for a command, and suspend the session until `go_on` can be called with the result.

        `start` must call its argument once, immediately or within a bounded time. `verb` is used in the log.
        """
        at_once: list[_T] = []
        is_starting = True

        def answered(answer: _T) -> None:
            if is_starting:
                at_once.append(answer)
            else:
                self._take_answer(verb, go_on, answer)

        start(answered)
        is_starting = False
        if at_once:
            go_on(at_once[0])
            return
        self._suspend()
        self._pause_reading()
        self._flush()
        self._start_wait(LOOKUP_S)

    def _take_answer(self, verb: bytes, go_on: Callable[[_T], object], answer: _T) -> None:
        if self._turns.is_spent:  # one commit may answer the lookups of a thousand sessions
            self._turns.wait(partial(self._take_answer, verb, go_on, answer))
        else:
            self._resume(partial(self._execute, verb, lambda _, answer: go_on(answer)), answer)

    def _release(self) -> None:
        """Return the memory of the current message to the budget, and withdraw any request for more."""
        if self._request_timer is not None:
            self._withdraw_request()
        if self._loan.size_bytes:
            self._memory.release(self._loan)

    def _finish(self, last_reply: str, polite: bool) -> None:
        """End the session. `polite` is true after QUIT: no more input is expected, so there is no need to linger."""
        if self._state is CLOSED:
            return
        if last_reply:
            self._reply(last_reply)
        if self._content is not None:
            self._content.forget()
            self._content = None
        self.envelope.drop_content()
        if self.envelope.on_end is not None:
            self.envelope.end(self.envelope.handed_over)
        self._lines = CommandLines()
        self._unread = b""
        self._enter(CLOSED)
        self._cancel_pending()
        if self.session.filtering is not None:
            self.session.end_filtering()
        self._release()
        if self._lost or self.transport is None:
            self._host.admission.forget(self)
            return
        if polite and isinstance(self.transport, ServerLayer):
            self.transport.write_and_close(b"".join(self._replies))
            self._replies.clear()
        has_replies = bool(self._replies)
        self._flush()
        if polite or not has_replies or self._eof or self.transport.is_closing():
            self._start_wait(CLOSE_S)
            self.transport.close()
            return
        self._start_wait(LINGER_S)
        self.transport.write_eof()
        self._resume_reading()
