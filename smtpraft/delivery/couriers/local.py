"""The couriers for Maildir, `discard:` and unrouted mail, and their interface to `Delivery`.

A courier is a task that takes the due jobs of one destination. The SMTP and LMTP courier is in `smtp.courier`.

A courier runs while there is work, and a little longer if it has an open connection. It never waits for the cluster: it
passes its result to `WorkSource.conclude` and takes the next job. `WorkSource.take` returns None if nothing is due, the
lease is missing, too many results are unreported, or the destination is down.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Executor
from typing import Final, Protocol

from smtpraft.config import DeliverySettings
from smtpraft.delivery.addresses import BadAddress, split
from smtpraft.delivery.attempt import (
    NO_HOST,
    DeliveryStatus,
    OutgoingMail,
    RecipientResult,
    RemoteHost,
    Reply,
    deferred,
    failed,
)
from smtpraft.delivery.content.text import SignAgain, examined
from smtpraft.delivery.copies.keeper import MailboxCopies
from smtpraft.delivery.discard import DISCARDED
from smtpraft.delivery.judge.deferrals import Deferrals
from smtpraft.delivery.judge.records import RouteRecords
from smtpraft.delivery.maildir import Deposit, MaildirWriter, mailbox_path
from smtpraft.delivery.outcomes import DeliveryMetrics
from smtpraft.delivery.schedule.destination import DestinationQueue, FailureEffect, Job
from smtpraft.delivery.smtp.ownroutes import LoopingRoutes
from smtpraft.delivery.smtp.sendas import SenderRewriter
from smtpraft.delivery.texts.stored import StoredTexts
from smtpraft.delivery.tls.client import TlsClient
from smtpraft.runtime.sandbox import Sandbox, StepFailed
from smtpraft.spool.types import MessageInfo, MessageNotFound, Recipient

log = logging.getLogger("smtpraft.delivery.workers")

MAILDIR_THREADS: Final = 4
BATCH_MESSAGES_MAX: Final = 16  # Maildir messages per directory sync
BATCH_BYTES_MAX: Final = 4 * 1024 * 1024
DISCARD_MESSAGES_MAX: Final = 100
COMPLAIN_EVERY_S: Final = 60.0

INTERNAL_ERROR: Final = deferred("4.3.0", "internal error of the delivering node", "delivery")
KILLED: Final = deferred("4.3.0", "a process of the delivering node was killed; it may be out of memory", "delivery")

Answered = list[tuple[Recipient, RecipientResult]]


class WorkSource(Protocol):
    """The interface through which couriers take jobs and return results. `Delivery` implements it."""

    settings: DeliverySettings
    hostname: str
    metrics: DeliveryMetrics
    route_records: RouteRecords
    deferrals: Deferrals
    tls: TlsClient
    sandbox: Sandbox
    sign_again: SignAgain | None
    rewriter: SenderRewriter
    looping_routes: LoopingRoutes
    texts: StoredTexts
    copies: MailboxCopies | None
    draining: bool
    """True once no new attempt may begin."""
    taken_ahead: int
    """The number of jobs pipelined behind another one on the same connection."""
    body: Callable[[MessageInfo], Awaitable[list[bytes]]]
    """Returns a message's whole content, for which the caller holds room in `texts`. Raises MessageNotFound."""
    body_in_memory: Callable[[MessageInfo], list[bytes] | None]
    """Returns a message's content if it is a single block in memory, otherwise None."""
    body_view: Callable[[int, int, int], memoryview | None]
    """Returns a fast job's content without a copy, by log index, offset and size. None if it is not in memory."""

    def take(self, queue: DestinationQueue) -> Job | None:
        """Return a job to begin now, or None."""

    def may_send(self, job: Job) -> Callable[[], bool]:
        """Return a thread-safe check of whether the attempt may still be completed."""

    def may_complete(self, job: Job) -> bool:
        """True if the attempt may be completed and its result recorded now. Call it right before the last step."""

    def in_contact(self) -> bool:
        """True if a result could be recorded now. Thread-safe."""

    def put_back(self, job: Job, *, first: bool = False) -> None:
        """Return a job to the schedule without a further result; with `first`, to the front of its queue."""

    def set_aside(self, job: Job) -> None:
        """Give back a large job that has no room at its destination. It keeps its turn: see `large_mail`."""

    def reload(self, job: Job) -> None:
        """Give back a job whose message was not found, and have the message read again."""

    def conclude(
        self, job: Job, answered: Answered, content: Sequence[bytes], peer: RemoteHost, seconds: float
    ) -> None:
        """End an attempt, and report its result to the cluster."""

    def conclude_fast(self, job: Job, replies: list[Reply], peer: RemoteHost, seconds: float) -> None:
        """Like `conclude`, for a fast job with positive replies: one for all recipients, or one for each."""

    def report_deliveries(self, job: Job, answered: Answered, peer: RemoteHost) -> None:
        """Report the deliveries of an attempt that goes on, and remove them from `answered`."""

    async def hold(self, job: Job, error: StepFailed) -> None:
        """Hold the job's message as poison, except for `StepKilled`. The caller concludes the job or puts it back."""

    async def defer(self, job: Job, answer: RecipientResult) -> None:
        """Conclude a job without an attempt, with the temporary failure `answer`. The message may expire."""

    def needs_content(self, info: MessageInfo) -> bool:
        """True if `conclude` needs the content even for an attempt that was only deferred."""

    def session_failed(self, queue: DestinationQueue, answer: RecipientResult) -> FailureEffect:
        """Record that no session could be opened. Return what that means for the destination."""

    def suspect(self, recipient: str, sender: str = "") -> None:
        """Find out whether only other nodes reach the destination of such mail, although no attempt has failed."""

    def session_broke(self, queue: DestinationQueue, answer: RecipientResult) -> None:
        """Record that a session broke during a transaction."""

    def session_worked(self, queue: DestinationQueue) -> None:
        """Record that a transaction ended normally."""

    def kick(self, queue: DestinationQueue) -> None:
        """Start or wake couriers, if there is work for them."""


class MaildirCourier:
    """Delivers to Maildirs in batches, using one thread at a time."""

    def __init__(self, source: WorkSource, queue: DestinationQueue, writer: MaildirWriter, threads: Executor) -> None:
        self._source = source
        self._queue = queue
        self._writer = writer
        self._threads = threads
        self._loop = asyncio.get_running_loop()

    async def run(self) -> None:
        """Work until there is nothing to do."""
        self._queue.connected()
        try:
            while jobs := self._take():
                await self._work(jobs)
        finally:
            self._queue.disconnected()

    def _take(self) -> list[Job]:
        jobs: list[Job] = []
        size_bytes = 0
        while len(jobs) < BATCH_MESSAGES_MAX and size_bytes < BATCH_BYTES_MAX:
            job = self._source.take(self._queue)
            if job is None:
                break
            jobs.append(job)
            size_bytes += job.item.info.size_bytes
        if self._queue.ready:
            self._source.kick(self._queue)
        return jobs

    async def _work(self, jobs: list[Job]) -> None:
        async with self._source.texts.room_for_maildir(jobs):
            contents: list[tuple[Job, list[bytes]]] = []
            for job in jobs:
                try:
                    contents.append((job, await self._source.body(job.item.info)))
                except MessageNotFound:
                    self._source.reload(job)
            await self._deposit(contents)

    async def _deposit(self, contents: list[tuple[Job, list[bytes]]]) -> None:
        started = self._loop.time()
        deposits: list[Deposit] = []
        places: list[
            list[int | RecipientResult]
        ] = []  # per job and recipient: an index into `deposits`, or an early failure
        for job, content in contents:
            info = job.item.info
            may_send, in_contact = self._source.may_send(job), self._source.in_contact
            text = await examined(content)
            row: list[int | RecipientResult] = []
            for recipient in job.recipients:
                try:
                    path = mailbox_path(self._queue.destination, recipient.address, self._source.hostname)
                except BadAddress as error:
                    row.append(failed("5.1.3", str(error), "maildir"))
                    continue
                row.append(len(deposits))
                transaction = OutgoingMail(info.id, info.sender_for(recipient), (), text, may_send, in_contact)
                original = info.dsn.original(recipient.ordinal) if info.dsn is not None else ""
                deposits.append(Deposit(path, recipient.address, transaction, original))
            places.append(row)
        try:
            answers = await self._loop.run_in_executor(self._threads, self._writer.deliver, deposits)
        except Exception:
            log.exception("attempt failed destination=%s messages=%d", self._queue.destination, len(contents))
            answers = [INTERNAL_ERROR] * len(deposits)
        seconds = self._loop.time() - started
        for (job, content), row in zip(contents, places, strict=True):
            answered: Answered = []
            for recipient, place in zip(job.recipients, row, strict=True):
                answer = place if isinstance(place, RecipientResult) else answers[place]
                if answer is not None:
                    answered.append((recipient, answer))
            if answered:
                self._source.conclude(job, answered, content, NO_HOST, seconds)
            else:
                self._source.metrics.abandoned += 1
                self._source.put_back(job)
        troubles = [answer for answer in answers if answer is not None and answer.verdict is DeliveryStatus.DEFERRED]
        if len(troubles) == len(answers) > 0:
            self._source.session_broke(self._queue, troubles[-1])
        else:
            self._source.session_worked(self._queue)


class DiscardCourier:
    """Reports mail for `discard:` as delivered."""

    def __init__(self, source: WorkSource, queue: DestinationQueue) -> None:
        self._source = source
        self._queue = queue

    async def run(self) -> None:
        """Work until there is nothing to do."""
        while True:
            for _ in range(DISCARD_MESSAGES_MAX):
                job = self._source.take(self._queue)
                if job is None:
                    return
                self._source.conclude(job, [(recipient, DISCARDED) for recipient in job.recipients], (), NO_HOST, 0.0)
            await asyncio.sleep(0)


class UnroutedCourier:
    """Defers mail that matches no route, and logs an error for the operator."""

    def __init__(self, source: WorkSource, queue: DestinationQueue) -> None:
        self._source = source
        self._queue = queue
        self._loop = asyncio.get_running_loop()
        self._complained_at = -COMPLAIN_EVERY_S

    async def run(self) -> None:
        """Work until there is nothing to do."""
        while (job := self._source.take(self._queue)) is not None:
            _, domain = split(job.recipients[0].address)
            if self._loop.time() >= self._complained_at + COMPLAIN_EVERY_S:
                self._complained_at = self._loop.time()
                log.error("no route for domain=%r, its mail is deferred id=%s", domain, job.item.info.id)
            await self._source.defer(job, deferred("4.3.5", f"no route for domain {domain!a}", "route"))
