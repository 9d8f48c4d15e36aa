"""Runs `Pipeline` in a worker, on the jobs that the node has offered to one session."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from smtpraft.config import DeliverySettings
from smtpraft.delivery.attempt import NO_HOST, RemoteHost
from smtpraft.delivery.couriers.pipeline import PATIENCE_S, Pipeline
from smtpraft.delivery.couriers.work_source import Answered
from smtpraft.delivery.routes import NO_ROUTE
from smtpraft.delivery.schedule.destination import DestinationQueue
from smtpraft.delivery.schedule.job import Item, Job
from smtpraft.delivery.smtp.client import SmtpConnection
from smtpraft.delivery.smtp.sendas import SenderRewriter
from smtpraft.spool.types import MessageInfo
from smtpraft.workers.outgoing import calls
from smtpraft.workers.outgoing.permits import PermitReader


def state_of(connection: SmtpConnection) -> calls.ConnectionFacts:
    """Return what the node needs to know about `connection`."""
    return calls.ConnectionFacts(connection.usable, connection.allows_fast_path, connection.messages)


class OfferedJobs:
    """The `PipelineSource` of one session. It passes each result to the node with `tell`."""

    def __init__(
        self,
        session: int,
        connection: SmtpConnection,
        settings: DeliverySettings,
        permits: PermitReader,
        tell: Callable[[calls.ToNode], None],
    ) -> None:
        self._session = session
        self._connection = connection
        self._permits = permits
        self._tell = tell
        self._loop = asyncio.get_running_loop()
        # It has no connections, so `Pipeline` always looks for a next job. The node has decided whether there is one.
        self._queue = DestinationQueue(NO_ROUTE, connections_max=1, probe_s=0.0, jitter=float)
        self._waiting: dict[Job, asyncio.TimerHandle] = {}
        """The jobs that `Pipeline` has not taken yet, in order, each with the timer that returns it."""
        self._tickets: dict[Job, int] = {}
        contents: dict[str, list[bytes]] = {}
        self._contents = contents
        self._stops = 0
        self.settings = settings
        self.draining = True  # so `Pipeline` returns when it has no job: the node keeps idle connections
        self.taken_ahead = 0
        self.body_in_memory: Callable[[MessageInfo], list[bytes] | None] = lambda info: contents.get(info.id)

    def add(self, offer: calls.Offer, content: list[bytes]) -> bool:
        """Add a job for `run`. Return False if the node has taken it back, because the fast path has stopped."""
        if offer.stops != self._stops:
            return False
        self._queue.messages_per_connection = offer.messages_max
        job = Job(Item(offer.info), self._queue, ())
        job.recipients = offer.info.recipients
        self._tickets[job] = offer.ticket
        self._contents[offer.info.id] = content
        self._waiting[job] = self._loop.call_later(PATIENCE_S, self.put_back, job)
        return True

    async def run(self) -> None:
        """Deliver until no job is left, or one needs the slow path."""
        connection = self._connection
        try:
            while self._waiting:
                left = []
                if connection.allows_fast_path:
                    left = await Pipeline(self, self._queue, connection, NO_HOST).run()
                    if not left:
                        continue
                self._stops += 1
                rows = [(self._tickets[attempt.job], attempt.stage, attempt.unsent) for attempt in left]
                self._tell(calls.PipelineLeft(self._session, rows, state_of(connection)))
                return
        finally:
            for job in list(self._tickets):
                self._forget(job)

    def _forget(self, job: Job) -> int:
        if (timer := self._waiting.pop(job, None)) is not None:
            timer.cancel()
        self._contents.pop(job.item.info.id, None)
        return self._tickets.pop(job)

    # --- PipelineSource

    @property
    def rewriter(self) -> SenderRewriter:
        raise AssertionError("the node rewrites a message before it offers it")

    def take(self, queue: DestinationQueue) -> Job | None:
        job = next(iter(self._waiting), None)
        if job is not None:
            self._waiting.pop(job).cancel()
        return job

    def may_complete(self, job: Job) -> bool:
        return self._permits.may_send(self._tickets[job]) and self._permits.in_contact()

    def put_back(self, job: Job, *, first: bool = False) -> None:
        self._tell(calls.Returned(self._session, self._forget(job)))

    def conclude(
        self, job: Job, answered: Answered, content: Sequence[bytes], peer: RemoteHost, seconds: float
    ) -> None:
        answers = [answer for _, answer in answered]
        connection = self._connection
        # Not `usable`: the replies to the next message's envelope may be waiting.
        is_open = not (connection.is_broken or connection.is_spent)
        state = calls.ConnectionFacts(is_open, connection.allows_fast_path, connection.messages)
        self._tell(calls.Delivered(self._session, self._forget(job), answers, seconds, state))

    def session_worked(self, queue: DestinationQueue) -> None:
        """Do nothing: the node infers it from `Delivered`."""

    def kick(self, queue: DestinationQueue) -> None:
        """Do nothing: the node does it at `Returned`."""
