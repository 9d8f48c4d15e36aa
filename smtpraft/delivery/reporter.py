"""Concludes attempts: turns their answers into outcomes, adds any notification, and reports them to the cluster.

A worker does not wait for either step. A notification is written in the sandbox, by a task of its own.
"""

from __future__ import annotations

import asyncio
import logging
import traceback
from collections.abc import Callable, Coroutine, Sequence
from typing import Final

from msgspec.structs import replace

from smtpraft.delivery.attempt import NO_HOST, Answer, RemoteHost
from smtpraft.delivery.destination import Job
from smtpraft.delivery.interfaces import MailQueue
from smtpraft.delivery.outcomes import UNREPORTED_MAX, Concluder, Notice, Outbox, notification
from smtpraft.delivery.schedule import Schedule
from smtpraft.delivery.workers import Answered, WorkSource
from smtpraft.sandbox import StepFailed
from smtpraft.spool.types import MessageId, MessageNotFound, Outcome, RecipientState

log = logging.getLogger("smtpraft.delivery.delivery")

NOTICE_WEIGHT_BYTES: Final = 128 * 1024
"""A notification being written counts as one unreported result, plus one per this many bytes of its message."""


class Reporter:
    """Takes the results of a node's attempts, and passes them to `outbox`."""

    def __init__(
        self,
        source: WorkSource,
        client: MailQueue,
        schedule: Schedule,
        concluder: Concluder,
        *,
        start_task: Callable[[Coroutine[None, None, None], str], asyncio.Task[None]],
        reread: Callable[[MessageId], None],
        on_room: Callable[[], None],
    ) -> None:
        """`reread` is called for a message whose result did not count, `on_room` when more attempts may begin."""
        self._source = source
        self._metrics = source.metrics
        self._client = client
        self._schedule = schedule
        self._concluder = concluder
        self._start_task = start_task
        self._reread = reread
        self._on_room = on_room
        self._notices: set[asyncio.Task[None]] = set()
        self.outbox = Outbox(client.report, answered=self._on_answered, room=on_room)
        self.notices_weight = 0
        """How many unreported results the notifications that are being written count as."""

    async def wait_notices(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for the notifications that are being written."""
        if self._notices:
            await asyncio.wait(self._notices, timeout=timeout_s)

    def conclude(
        self, job: Job, answered: Answered, content: Sequence[bytes], peer: RemoteHost, seconds: float
    ) -> None:
        """End an attempt: turn its answers into an outcome, and report that to the cluster."""
        self._metrics.observe(job.queue.destination.transport.value, seconds)
        try:
            outcome, notice = self._concluder.outcome(
                job.item.info,
                job.epoch,
                answered,
                destination=job.queue.destination,
                peer=peer,
                content=content,
                now_ms=self._client.now_ms(),
            )
        except Exception:
            failure = StepFailed("recording an attempt raised an error", traceback.format_exc())
            self._start_task(self._hold_and_put_back(job, failure), "delivery-hold")
            return
        if notice is None:
            self._report(job, outcome)
            return
        weight = 1 + sum(map(len, notice.returned.content)) // NOTICE_WEIGHT_BYTES
        self.notices_weight += weight
        task = self._start_task(self._notify(job, outcome, notice, weight), "delivery-notify")
        self._notices.add(task)
        task.add_done_callback(self._notices.discard)

    async def defer(self, job: Job, answer: Answer) -> None:
        """Conclude a job without an attempt. This may expire the message, or warn its sender of a delay."""
        content: list[bytes] = []
        info = job.item.info
        if self._concluder.needs_content(info, self._client.now_ms()):
            try:
                content = await self._source.body(info)
            except MessageNotFound:
                self._source.doubt(job)
                return
        self.conclude(job, [(recipient, answer) for recipient in job.recipients], content, NO_HOST, 0.0)
        while self._notices and self.notices_weight * 2 >= UNREPORTED_MAX:  # leave room for deliveries
            await asyncio.wait(self._notices, return_when=asyncio.FIRST_COMPLETED)

    def _report(self, job: Job, outcome: Outcome) -> None:
        self._schedule.reported(job, outcome)
        self.outbox.put(job, outcome)

    async def _hold_and_put_back(self, job: Job, error: StepFailed) -> None:
        await self._source.hold(job, error)
        self._source.put_back(job)

    async def _notify(self, job: Job, outcome: Outcome, notice: Notice, weight: int) -> None:
        """Write the notification in the sandbox, and report it together with `outcome`."""
        try:
            written = b"".join(await self._source.sandbox.run(notification, notice, ()))
        except StepFailed as error:
            # Record deliveries, so that they are not repeated. A failure is never recorded without its notification.
            delivered = tuple(result for result in outcome.results if result.state is RecipientState.DELIVERED)
            if len(delivered) < len(outcome.results):
                await self._source.hold(job, error)
            else:
                log.error("the sender is not notified of a delivery id=%s reason=%r", outcome.message, str(error))
            if delivered:
                self._report(job, replace(outcome, results=delivered, warns=False))
            else:
                self._source.put_back(job)
        else:
            self._report(job, self._concluder.with_notification(job.item.info, outcome, notice, written))
        self.notices_weight -= weight
        self._on_room()

    def _on_answered(self, job: Job | None, outcome: Outcome, counted: bool) -> None:
        if not counted:
            self._metrics.stale_reports += 1
            log.info("result did not count id=%s epoch=%d", outcome.message, outcome.epoch)
        if self._schedule.answered(job, outcome, counted):
            self._reread(outcome.message)
