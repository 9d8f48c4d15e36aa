"""The workers: one task per connection (or per thread, or per batch) that takes what is due at its destination.

The one for SMTP and LMTP is in `smtp.worker`.

A worker lives as long as there is work, and with an open connection a little longer. It never waits for the cluster:
what it found out goes to `Desk.conclude`, and the next message is begun. `Desk.take` says when there is none to begin:
nothing due, no lease, too much unreported, or the destination is down.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Executor
from typing import Final, Protocol

from smtpraft.config import DeliverySettings
from smtpraft.delivery.addresses import BadAddress, split
from smtpraft.delivery.attempt import NOBODY, Answer, OutgoingMail, RemoteHost, Verdict, deferred, failed
from smtpraft.delivery.content.text import MailText
from smtpraft.delivery.destination import DestinationQueue, FailureEffect
from smtpraft.delivery.discard import DISCARDED
from smtpraft.delivery.maildir import Deposit, MaildirWriter, mailbox_path
from smtpraft.delivery.outcomes import DeliveryMetrics
from smtpraft.delivery.schedule import Job
from smtpraft.delivery.tls.client import TlsClient
from smtpraft.sandbox import Sandbox, StepFailed
from smtpraft.spool.types import MessageInfo, MessageNotFound, Recipient

log = logging.getLogger(__name__)

MAILDIR_THREADS: Final = 4
BATCH_MESSAGES_MAX: Final = 16  # Maildir: directories are synced once for so many
BATCH_BYTES_MAX: Final = 4 * 1024 * 1024
DISCARD_MESSAGES_MAX: Final = 100
COMPLAIN_EVERY_S: Final = 60.0

INTERNAL_ERROR: Final = deferred("4.3.0", "internal error of the delivering node", "delivery")

Answered = list[tuple[Recipient, Answer]]


class Desk(Protocol):
    """Where workers get their work and leave their results."""

    settings: DeliverySettings
    hostname: str
    metrics: DeliveryMetrics
    tls: TlsClient
    sandbox: Sandbox
    draining: bool
    """Nothing more is to be begun."""
    taken_ahead: int
    """Messages that wait behind another one over the same connection."""
    body: Callable[[MessageInfo], Awaitable[list[bytes]]]
    """Returns the message. Raises MessageNotFound."""
    body_in_memory: Callable[[MessageInfo], list[bytes] | None]
    """Returns the message if it has one part and needs no disk."""

    def take(self, queue: DestinationQueue) -> Job | None:
        """Return a job to begin now, or None."""

    def may_send(self, job: Job) -> Callable[[], bool]:
        """Return the question whether the attempt may still be completed; any thread may ask it."""

    def may_complete(self, job: Job) -> bool:
        """Return whether the attempt may be completed now, and its result recorded: ask right before the last step."""

    def in_contact(self) -> bool:
        """Return whether a result could be recorded now; any thread may ask."""

    def put_back(self, job: Job, *, first: bool = False) -> None:
        """Nothing came of it that need be reported."""

    def doubt(self, job: Job) -> None:
        """The message is not in the queue any more, it seems."""

    def conclude(
        self, job: Job, answered: Answered, content: Sequence[bytes], peer: RemoteHost, seconds: float
    ) -> None:
        """The attempt is over."""

    async def hold(self, job: Job, error: StepFailed) -> None:
        """Hold the job's message as poison. The caller then concludes the job or puts it back."""

    async def defer(self, job: Job, answer: Answer) -> None:
        """Conclude without an attempt: everybody gets `answer`, a temporary one; an expired message ends."""

    def session_failed(self, queue: DestinationQueue, answer: Answer) -> FailureEffect:
        """No session could be had."""

    def session_broke(self, queue: DestinationQueue, answer: Answer) -> None:
        """A session ended in the middle."""

    def session_worked(self, queue: DestinationQueue) -> None:
        """A transaction came to a regular end."""

    def kick(self, queue: DestinationQueue) -> None:
        """Start or wake workers, if there is work for them."""


class MaildirWorker:
    """One thread's worth of Maildir deliveries, some messages at a time."""

    def __init__(self, desk: Desk, queue: DestinationQueue, writer: MaildirWriter, threads: Executor) -> None:
        self._desk = desk
        self._queue = queue
        self._writer = writer
        self._threads = threads
        self._memory = queue.memory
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
            job = self._desk.take(self._queue)
            if job is None:
                break
            jobs.append(job)
            size_bytes += job.item.info.size_bytes
        if self._queue.ready:
            self._desk.kick(self._queue)
        return jobs

    async def _work(self, jobs: list[Job]) -> None:
        # All the memory at once: workers that each hold a part and wait for more would wait for each other.
        size_bytes = sum(job.item.info.size_bytes for job in jobs)
        await self._memory.acquire(size_bytes)
        try:
            contents: list[tuple[Job, list[bytes]]] = []
            for job in jobs:
                try:
                    contents.append((job, await self._desk.body(job.item.info)))
                except MessageNotFound:
                    self._desk.doubt(job)
            await self._deposit(contents)
        finally:
            self._memory.release(size_bytes)

    async def _deposit(self, contents: list[tuple[Job, list[bytes]]]) -> None:
        started = self._loop.time()
        deposits: list[Deposit] = []
        places: list[list[int | Answer]] = []  # by job and recipient: the number of the deposit, or an answer at once
        for job, content in contents:
            info = job.item.info
            may_send, in_contact = self._desk.may_send(job), self._desk.in_contact
            text = MailText(content)
            row: list[int | Answer] = []
            for recipient in job.recipients:
                try:
                    path = mailbox_path(self._queue.destination, recipient.address, self._desk.hostname)
                except BadAddress as error:
                    row.append(failed("5.1.3", str(error), "maildir"))
                    continue
                row.append(len(deposits))
                transaction = OutgoingMail(info.id, info.sender_for(recipient), (), text, may_send, in_contact)
                deposits.append(Deposit(path, recipient.address, transaction))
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
                answer = place if isinstance(place, Answer) else answers[place]
                if answer is not None:
                    answered.append((recipient, answer))
            if answered:
                self._desk.conclude(job, answered, content, NOBODY, seconds)
            else:
                self._desk.metrics.abandoned += 1
                self._desk.put_back(job)
        troubles = [answer for answer in answers if answer is not None and answer.verdict is Verdict.DEFERRED]
        if len(troubles) == len(answers) > 0:
            self._desk.session_broke(self._queue, troubles[-1])
        else:
            self._desk.session_worked(self._queue)


class DiscardWorker:
    """Delivers nothing and says it did."""

    def __init__(self, desk: Desk, queue: DestinationQueue) -> None:
        self._desk = desk
        self._queue = queue

    async def run(self) -> None:
        """Work until there is nothing to do."""
        while True:
            for _ in range(DISCARD_MESSAGES_MAX):
                job = self._desk.take(self._queue)
                if job is None:
                    return
                self._desk.conclude(job, [(recipient, DISCARDED) for recipient in job.recipients], (), NOBODY, 0.0)
            await asyncio.sleep(0)


class UnroutedWorker:
    """Defers what no route takes, and says so to the operator."""

    def __init__(self, desk: Desk, queue: DestinationQueue) -> None:
        self._desk = desk
        self._queue = queue
        self._loop = asyncio.get_running_loop()
        self._complained_at = -COMPLAIN_EVERY_S

    async def run(self) -> None:
        """Work until there is nothing to do."""
        while (job := self._desk.take(self._queue)) is not None:
            _, domain = split(job.recipients[0].address)
            if self._loop.time() >= self._complained_at + COMPLAIN_EVERY_S:
                self._complained_at = self._loop.time()
                log.error("no route for domain=%r, its mail is deferred id=%s", domain, job.item.info.id)
            await self._desk.defer(job, deferred("4.3.5", f"no route for domain {domain!a}", "route"))
