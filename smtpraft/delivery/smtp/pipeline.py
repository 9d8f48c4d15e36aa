"""The delivery fast path: sends simple messages over an open connection from callbacks, without coroutines.

    ◀ 250 Ok (message 1)   250   250   354
    ▶ text of message 2   .   MAIL   RCPT   DATA (message 3)       one write and one round trip per message

RFC 2920 §3.1 lets the next envelope follow a final dot. That is done when at least as many messages wait as there are
connections; otherwise another connection can take the next message sooner.

The fast path handles messages with one recipient, content that needs no conversion, and positive replies. As in
`client`, the lease is checked right before the final dot; inside TLS that write is one record. Anything else continues
in the coroutines of `worker` and `client`, from the stage that it has reached and with its replies still unread.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from smtpraft.delivery.attempt import END_OF_DATA, RemoteHost, answer_of
from smtpraft.delivery.content.text import suits_all
from smtpraft.delivery.destination import DestinationQueue, Job
from smtpraft.delivery.smtp.client import (
    FINAL_DOT,
    PIECE_BYTES,
    PLAIN_ADDRESS,
    DotStuffer,
    SmtpConnection,
    Stage,
)
from smtpraft.delivery.smtp.session import Extensions
from smtpraft.delivery.workers import WorkSource
from smtpraft.spool.types import MessageInfo, Recipient
from smtpraft.tls.layer import RECORD_BYTES_MAX

PATIENCE_S: Final = 5.0
"""How long a message whose envelope was sent waits for the previous one, before it moves to another connection."""

ENVELOPE_BYTES_MAX: Final = 1024  # so that a message and the next envelope fit into one TLS record


class Attempt:
    """One message in the pipeline. If `envelope` is empty, it needs the slow path and nothing of it has been sent."""

    __slots__ = ("content", "envelope", "job", "stage", "started", "text", "unsent")

    def __init__(self, job: Job, started: float) -> None:
        self.job = job
        self.started = started
        self.stage = Stage.NEW
        self.content: Sequence[bytes] | None = None
        self.envelope = b""
        self.text = b""
        """The dot-stuffed content, including the final dot."""
        self.unsent = b""
        """The bytes that remain after a partial write."""


class Pipeline:
    """Runs the fast path on one connection."""

    def __init__(
        self, source: WorkSource, queue: DestinationQueue, connection: SmtpConnection, peer: RemoteHost
    ) -> None:
        self._source = source
        self._queue = queue
        self._connection = connection
        self._peer = peer
        self._loop = asyncio.get_running_loop()
        self._messages_max = queue.messages_per_connection or source.settings.messages_per_connection
        self._current: Attempt | None = None
        self._next: Attempt | None = None
        self._over: asyncio.Future[None] = self._loop.create_future()
        self._idle_timer: asyncio.TimerHandle | None = None

    async def run(self) -> list[Attempt]:
        """Deliver until a message needs the slow path. Return the unfinished attempts, in order.

        The list is empty if the connection was idle for `idle_timeout_s`, or the server closed it while idle.
        """
        connection = self._connection
        connection.refuse_stray_lines()
        connection.on_event, connection.on_late = self._on_event, self._on_late
        try:
            self._begin()
            await self._over
        finally:
            connection.on_event = None
            self._source.taken_ahead -= self._next is not None
            self._end_idling()
        return [attempt for attempt in (self._current, self._next) if attempt is not None]

    def _leave(self) -> None:
        """Leave the fast path: make `run` return."""
        if not self._over.done():
            self._over.set_result(None)

    # --- Events

    def _on_event(self) -> None:
        """Handle new replies, or the loss of the connection."""
        try:
            while not self._over.done() and self._go_on():
                pass
        except Exception as error:  # raised from `run`, so that it ends the worker
            if not self._over.done():
                self._over.set_exception(error)

    def _on_late(self) -> bool:
        """Handle a reply timeout. Return whether to keep waiting."""
        connection, behind = self._connection, self._next
        if self._current is None:
            return True  # no reply is expected
        if behind is None:
            return False
        self._next = None
        self._source.taken_ahead -= 1
        if behind.stage is Stage.ENVELOPE:
            connection.is_spent = True  # the server has its envelope, but no text will follow
            connection.next_has_begun = False
        self._source.put_back(behind.job, first=True)
        self._source.kick(self._queue)
        connection.expect(max(0.0, connection.timeouts.dot_s - PATIENCE_S))
        return True

    def _go_on(self) -> bool:
        """Act on the replies received so far. Return whether there may be more to do."""
        attempt, replies = self._current, self._connection.replies
        if self._connection.is_broken or (attempt is None and replies):
            self._leave()
            return False
        if attempt is None:
            return False
        if attempt.stage is Stage.DOT:
            if not replies:
                return False
            if not 200 <= replies[0].code < 300:
                self._leave()
                return False
            self._delivered(attempt)
            return self._current is not None
        for reply, wanted in zip(replies, (2, 2, 3), strict=False):
            if reply.code // 100 != wanted:
                self._leave()
                return False
        if len(replies) >= 3:
            self._send_text(attempt)
        return False

    def _begin(self) -> None:
        """Take a message and send its envelope, or wait for one."""
        attempt = self._current = self._taken()
        if attempt is None:
            self._idle()
        elif not attempt.envelope:
            self._leave()
        else:
            self._connection.write(attempt.envelope)
            self._has_begun(attempt)
            self._connection.expect(self._connection.timeouts.command_s)

    def _has_begun(self, attempt: Attempt) -> None:
        attempt.stage = Stage.ENVELOPE
        self._connection.messages += 1
        self._connection.in_transaction = True

    def _send_text(self, attempt: Attempt) -> None:
        """Send the text with its final dot, followed by the next message's envelope."""
        connection, queue = self._connection, self._queue
        behind = None
        if len(queue.ready) >= queue.connections:
            behind = self._next = self._taken()
            self._source.taken_ahead += behind is not None
        if len(connection.replies) != 3:
            self._leave()
            return
        connection.replies.clear()
        text = attempt.text
        data = connection.sealed(text + behind.envelope if behind is not None else text)
        if not data:
            connection.abort()
            self._leave()
            return
        # The server can use no part of a TLS record before its last byte.
        last = len(data) if connection.is_secure else len(text)
        sent = connection.write_dot(data, self._may_complete) or 0
        if behind is not None and behind.envelope and (sent >= last or connection.is_secure):
            connection.next_has_begun = True
            self._has_begun(behind)
        if sent < last:
            attempt.stage, attempt.unsent = Stage.TEXT, data[sent:last]
            self._leave()
            return
        attempt.stage = Stage.DOT
        connection.unseal()
        if not connection.is_secure:
            connection.write(data[sent:])
        connection.expect(connection.timeouts.dot_s if behind is None else min(PATIENCE_S, connection.timeouts.dot_s))

    def _may_complete(self) -> bool:
        assert self._current is not None
        return self._source.may_complete(self._current.job)

    def _delivered(self, attempt: Attempt) -> None:
        """Conclude a message that the server has accepted, and continue with the next one."""
        connection, behind = self._connection, self._next
        reply = connection.replies.popleft()
        self._current, self._next = behind, None
        self._source.taken_ahead -= behind is not None
        connection.next_has_begun = False
        connection.in_transaction = behind is not None and behind.stage is Stage.ENVELOPE
        assert attempt.content is not None
        answered = [(attempt.job.recipients[0], answer_of(reply, END_OF_DATA))]
        self._source.conclude(attempt.job, answered, attempt.content, self._peer, self._loop.time() - attempt.started)
        self._source.session_worked(self._queue)
        if behind is None:
            self._begin()
        elif behind.stage is Stage.NEW:
            self._leave()
        else:
            connection.expect(connection.timeouts.command_s)

    # --- Messages

    def _taken(self) -> Attempt | None:
        """Take the next due job, prepared for the fast path if possible. Return None if there is none."""
        job = self._source.take(self._queue)
        if job is None:
            return None
        attempt = Attempt(job, self._loop.time())
        with suppress(Exception):  # the slow path hits the same error, and reports it
            self._prepare(attempt)
        return attempt

    def _prepare(self, attempt: Attempt) -> None:
        """Fill in the attempt's envelope and text, if the message and the connection qualify for the fast path."""
        job, connection = attempt.job, self._connection
        info = job.item.info
        if len(job.recipients) > 1 or info.size_bytes > PIECE_BYTES or connection.messages >= self._messages_max:
            return
        if self._current is None and (not connection.usable or connection.in_transaction):
            return
        envelope = fast_path_envelope(info, job.recipients[0], connection.extensions)
        if not envelope or len(envelope) > ENVELOPE_BYTES_MAX:
            return
        content = self._source.body_in_memory(info)
        if content is None or not suits_all(content):
            return
        stuffer = DotStuffer()
        text = b"".join((stuffer.block(content[0]), stuffer.end(), FINAL_DOT))
        if not stuffer.replaced and not (connection.is_secure and len(text) > RECORD_BYTES_MAX - ENVELOPE_BYTES_MAX):
            attempt.content, attempt.text, attempt.envelope = content, text, envelope

    # --- Idling

    def _idle(self) -> None:
        connection = self._connection
        if (
            self._source.draining
            or not connection.usable
            or (connection.site is not None and connection.site.is_wanted)
        ):
            self._leave()
            return
        self._queue.idle.append(self._wake)
        self._idle_timer = self._loop.call_later(self._source.settings.idle_timeout_s, self._leave)

    def _wake(self) -> None:
        """Look for work in the next iteration of the loop, not inside the caller."""
        self._loop.call_soon(self._begin_again)

    def _begin_again(self) -> None:
        if self._over.done() or self._current is not None:
            return
        self._end_idling()
        try:
            self._begin()
        except Exception as error:
            self._over.set_exception(error)

    def _end_idling(self) -> None:
        if self._idle_timer is not None:
            self._idle_timer.cancel()
            self._idle_timer = None
        if self._wake in self._queue.idle:
            self._queue.idle.remove(self._wake)


def fast_path_envelope(info: MessageInfo, recipient: Recipient, extensions: Extensions) -> bytes:
    """Return MAIL, RCPT and DATA as `client.EnvelopePlan` would write them, or b"" if the slow path is needed."""
    sender, address = info.sender, recipient.address
    if (
        info.dsn is not None
        or info.forwarded is not None
        or 0 < extensions.size_bytes_max < info.size_bytes
        or not PLAIN_ADDRESS.fullmatch(address)
        or not (sender == "" or PLAIN_ADDRESS.fullmatch(sender))
    ):
        return b""
    size = f" SIZE={info.size_bytes}" if extensions.size else ""
    return f"MAIL FROM:<{sender}>{size}\r\nRCPT TO:<{address}>\r\nDATA\r\n".encode("ascii")
