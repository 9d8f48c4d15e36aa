"""The node's stand-ins for sessions in a worker, and the `SmtpCourier` that delivers over them.

The node parses no reply here: it gets each recipient's `RecipientResult`. If the worker ends, its jobs go
back to the schedule without a result, and their messages become suspect (`delivery.poison.guard`).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Sequence
from typing import Final

import msgspec

from smtpraft.delivery.attempt import OutgoingMail, RecipientResult, RemoteHost
from smtpraft.delivery.content.text import Form
from smtpraft.delivery.couriers.attempt_text import AttemptText
from smtpraft.delivery.couriers.pipeline import Attempt, is_simple, is_slice_over
from smtpraft.delivery.couriers.smtp import SmtpCourier
from smtpraft.delivery.couriers.work_source import Answered, WorkSource
from smtpraft.delivery.schedule.destination import DestinationQueue
from smtpraft.delivery.schedule.job import Job
from smtpraft.delivery.smtp.client import SmtpConnection, Stage, dsn_for
from smtpraft.delivery.smtp.session import Server, Timeouts
from smtpraft.runtime.frames import FrameError
from smtpraft.spool.types import MessageInfo, Recipient
from smtpraft.workers.outgoing import calls
from smtpraft.workers.outgoing.links import Event, OutgoingLink, WorkerLost
from smtpraft.workers.outgoing.permits import OFFERED_MAX, Permits

log = logging.getLogger("smtpraft.node.outgoing.sessions")

QUICK_S: Final = 0.05
"""After a delivery that took longer, a session gets only one job in advance. Urgent mail cannot pass those jobs."""
ALONE_FROM: Final = 2
"""Messages that have lost this many workers are sent one at a time, so that the others do not share the blame."""
ALONE_WAIT_S: Final = 10.0  # the message before may be at a server that does not answer

_decode_progress: Final = msgspec.msgpack.Decoder(calls.Wanted | calls.Sent).decode


class RemoteConnection(SmtpConnection):
    """A session in a worker, as far as `SmtpCourier` and the server sets use it."""

    def __init__(self, link: OutgoingLink, permits: Permits, server: Server, *, lmtp: bool, timeouts: Timeouts) -> None:
        super().__init__(server, lmtp=lmtp, timeouts=timeouts)
        self.link = link
        self.permits = permits
        self.number = link.calls.new_number()
        self.stops = 0
        """How often the worker has left the fast path."""
        self.pipeline: RemotePipeline | None = None
        self._is_usable = self._allows_fast_path = False
        link.sessions[self.number] = self

    @property
    def usable(self) -> bool:
        return self._is_usable and not self.is_spent and not self._broken

    @property
    def allows_fast_path(self) -> bool:
        return self._allows_fast_path

    def take_state(self, state: calls.ConnectionFacts) -> None:
        """Adopt the state that the worker has reported."""
        self._is_usable, self._allows_fast_path, self.messages = state.usable, state.allows_fast_path, state.messages

    async def send_form(
        self, transaction: OutgoingMail, form: Form, stage: Stage = Stage.NEW, unsent: bytes = b""
    ) -> list[RecipientResult]:
        """As `SmtpConnection.send_form`. Also raises WorkerLost."""
        ticket = self.permits.issue(transaction.id, valid=transaction.may_send())
        self.in_transaction = True
        try:
            call = calls.Transact(
                self.link.calls.new_number(),
                self.number,
                ticket,
                transaction.id,
                transaction.sender,
                list(transaction.recipients),
                transaction.dsn,
                list(form.blocks),
                form.size_bytes,
                form.eight_bit,
                form.utf8_header,
                self.link.number_of(form.rest),
                stage,
                unsent,
            )
            self.link.tell(call)
            sent = await self._supply_pieces(call.number, form)
        except BaseException:
            self.abort()
            raise
        finally:
            self.in_transaction = False
            self.permits.release(transaction.id, ticket)
        self.transmitted = sent.transmitted
        self.take_state(sent.state)
        return sent.answers

    async def _supply_pieces(self, number: int, form: Form) -> calls.Sent:
        """Read the pieces that the worker asks for, until the transaction has ended."""
        while True:
            progress: calls.Wanted | calls.Sent = _decode_progress(await self.link.wait_result(number))
            if isinstance(progress, calls.Sent):
                return progress
            self.link.tell(calls.TextPieces(self.number, await _read_ahead(form, progress)))

    def quit(self) -> None:
        self._broken = "closed"
        if self.link.sessions.pop(self.number, None) is not None:
            self.link.tell(calls.Close(self.number))

    def abort(self) -> None:
        """Drop the connection. The owner still gets the answers of its attempts, and must then call `quit`."""
        if self.number in self.link.sessions:
            self.link.tell(calls.Cut(self.number))
        self._break("closed")

    def abort_if_silent(self, silent_s: float) -> None:
        """Leave the decision to the worker, which knows how far the session has come."""
        if self.number in self.link.sessions:
            self.link.tell(calls.Cut(self.number, silent_s))

    def take_event(self, event: Event) -> None:
        if isinstance(event, calls.Broken):
            self._is_usable = False
            self._wake()
        elif self.pipeline is not None:
            self.pipeline.take_event(event)
        else:
            raise FrameError(f"{type(event).__name__} without an offer")

    def worker_lost(self) -> None:
        self._break("the worker has ended")
        if self.pipeline is not None:
            self.pipeline.end()


class RemotePipeline:
    """Offers jobs to the `Pipeline` of a session in a worker, and concludes those that it delivers.

    The worker cannot take a job at the moment of a final dot, so it is given some in advance: when at least as many
    wait as there are connections, as in `Pipeline`.
    """

    def __init__(
        self, source: WorkSource, queue: DestinationQueue, connection: RemoteConnection, peer: RemoteHost
    ) -> None:
        self._source = source
        self._queue = queue
        self._connection = connection
        self._peer = peer
        self._loop = asyncio.get_running_loop()
        self._offered: dict[int, Attempt] = {}
        """By ticket, in order."""
        self._offered_max = OFFERED_MAX if queue.pace is None else 1  # a paced attempt begins at its turn
        self._is_quick = True
        self._left: list[Attempt] = []
        self._over: asyncio.Future[None] = self._loop.create_future()

    async def run(self, first: Job) -> list[Attempt]:
        """Deliver `first` and the next jobs, until none is due or one needs the slow path. Return those unfinished."""
        connection = self._connection
        connection.pipeline, connection.in_transaction = self, True
        try:
            self._offer_from(first)
            await self._over
        finally:
            connection.pipeline, connection.in_transaction = None, False
            rest = [self._withdraw(ticket) for ticket in list(self._offered)]
        for attempt in reversed(rest):
            if connection.link.lost:
                note_lost(attempt.job)
            self._source.put_back(attempt.job, first=True)
        if rest:
            self._source.kick(self._queue)
        return self._left

    def end(self) -> None:
        """Make `run` return. The jobs that are still offered are put back."""
        if not self._over.done():
            self._over.set_result(None)

    def take_event(self, event: calls.Delivered | calls.Returned | calls.PipelineLeft) -> None:
        """Handle the worker's report on offered jobs."""
        if self._over.done():
            return
        match event:
            case calls.Delivered():
                self._delivered(event)
            case calls.Returned():
                self._source.put_back(self._withdraw(event.ticket).job, first=True)
                self._source.kick(self._queue)
                if not self._offered:
                    self.end()
            case calls.PipelineLeft():
                self._connection.stops += 1
                self._connection.take_state(event.state)
                for ticket, stage, unsent in event.left:
                    attempt = self._withdraw(ticket)
                    attempt.stage, attempt.unsent = stage, unsent
                    self._left.append(attempt)
                self.end()

    def _delivered(self, event: calls.Delivered) -> None:
        answered = list(zip(self._offered[event.ticket].job.recipients, event.answers, strict=True))
        attempt = self._withdraw(event.ticket)
        assert attempt.content is not None
        self._connection.take_state(event.state)
        self._source.conclude(attempt.job, answered, attempt.content, self._peer, event.seconds)
        self._source.session_worked(self._queue)
        self._is_quick = event.seconds < QUICK_S
        self._offer_from(self._next_job())

    def _next_job(self) -> Job | None:
        queue, count = self._queue, len(self._offered)
        if (
            not self._connection.usable
            or count >= self._offered_max
            or (count > 1 and not self._is_quick)
            or is_slice_over(self._connection, queue)
            or (count and len(queue.ready) < queue.connections)
        ):
            return None
        return self._source.take(queue)

    def _offer_from(self, job: Job | None) -> None:
        source, queue, offered = self._source, self._queue, self._offered
        while job is not None:
            attempt = Attempt(job, self._loop.time())
            if leaving := self._prepare(attempt):
                self._offer(attempt, *leaving)
                job = self._next_job()
                continue
            if offered:
                self._offered_max = 1  # it is taken again when the others have ended, or by another connection
                source.put_back(job, first=True)
                source.kick(queue)
            else:
                self._left.append(attempt)
            break
        if not offered:
            self.end()

    def _prepare(self, attempt: Attempt) -> tuple[MessageInfo, Sequence[bytes]] | None:
        """Set the attempt's content. Return the message as it leaves, or None if it needs the slow path."""
        job = attempt.job
        if not is_simple(job) or job.item.workers_lost:
            return None
        content = attempt.content = self._source.body_in_memory(job.item.info)
        if content is None:
            return None
        if not job.queue.rewrites:
            return job.item.info, content
        with contextlib.suppress(Exception):  # the slow path hits the same error, and reports it
            attempt.rewritten = self._source.rewriter.at_once(job.item.info, content, job.queue.destination.send_as)
        return attempt.rewritten

    def _offer(self, attempt: Attempt, info: MessageInfo, content: Sequence[bytes]) -> None:
        """Offer the job as a message that has no other recipients."""
        connection, job = self._connection, attempt.job
        recipients = tuple([Recipient(place, each.address) for place, each in enumerate(job.recipients)])
        dsn = dsn_for(info.dsn, (each.ordinal for each in job.recipients))
        info = msgspec.structs.replace(info, recipients=recipients, dsn=dsn, provenance=None)
        ticket = connection.permits.issue(info.id, valid=job.current)
        self._source.taken_ahead += bool(self._offered)
        self._offered[ticket] = attempt
        offer = calls.Offer(connection.number, connection.stops, ticket, info, self._queue.messages_per_connection)
        connection.link.offer(offer, content)

    def _withdraw(self, ticket: int) -> Attempt:
        attempt = self._offered.pop(ticket)
        self._source.taken_ahead -= bool(self._offered)
        self._connection.permits.release(attempt.job.item.info.id, ticket)
        return attempt


class RemoteSmtpCourier(SmtpCourier):
    """An `SmtpCourier` whose connections are `RemoteConnection`s. All of a node's share the lock `alone`."""

    def __init__(self, source: WorkSource, queue: DestinationQueue, timeouts: Timeouts, alone: asyncio.Lock) -> None:
        super().__init__(source, queue, timeouts)
        self._alone = alone

    async def _run_pipeline(self, connection: SmtpConnection) -> list[Attempt]:
        assert isinstance(connection, RemoteConnection)
        while connection.usable and connection.allows_fast_path and not self._source.draining:
            if is_slice_over(connection, self._queue):
                break
            job = self._source.take(self._queue)
            if job is None:
                if not await self._idle(connection):
                    break
            elif left := await RemotePipeline(self._source, self._queue, connection, self._peer).run(job):
                return left
        return []

    def _leave(self, *, politely: bool = True) -> None:
        connection = self._connection
        super()._leave(politely=politely)
        if connection is not None:
            connection.quit()  # also after `abort`

    async def _transactions(
        self,
        job: Job,
        text: AttemptText,
        pending: list[Recipient],
        answered: Answered,
        begun: Attempt | None,
    ) -> None:
        try:
            async with _turn(self._alone) if job.item.workers_lost >= ALONE_FROM else contextlib.nullcontext():
                await super()._transactions(job, text, pending, answered, begun)
        except WorkerLost:
            note_lost(job)
            raise
        job.item.workers_lost = 0  # a worker has survived it, so the earlier ones ended for other reasons


async def _read_ahead(form: Form, wanted: calls.Wanted) -> list[bytes]:
    """Return the wanted pieces: at least one, and none beyond the end of the text."""
    assert form.rest is not None
    rest_bytes = form.size_bytes - sum(map(len, form.blocks))
    pieces: list[bytes] = []
    offset = wanted.offset
    while offset < rest_bytes and len(pieces) < wanted.count_max:
        pieces.append(await form.rest(offset))
        offset += len(pieces[-1])
    return pieces


def note_lost(job: Job) -> None:
    """Record that the job's message was in a worker when that ended."""
    log.warning("worker lost id=%s: it is tried again, and may arrive twice", job.item.info.id)
    job.item.workers_lost += 1
    job.item.passed_trial = False


@contextlib.asynccontextmanager
async def _turn(lock: asyncio.Lock) -> AsyncIterator[None]:
    """Hold `lock`, or go on without it after `ALONE_WAIT_S`."""
    with contextlib.ExitStack() as held:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(ALONE_WAIT_S):
                await lock.acquire()
                held.callback(lock.release)
        yield
