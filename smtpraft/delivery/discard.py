"""The fast path for `discard:` routes: reports messages as delivered when they commit, without a job or a courier.

Messages with several recipients or DSN parameters, or over the limit on uncommitted results, go through `Schedule` and
`DiscardCourier`.
"""

from collections.abc import Callable, Sequence
from typing import Final

from smtpraft.delivery.attempt import DeliveryStatus, RecipientResult
from smtpraft.delivery.outcomes import DeliveryMetrics, Outbox, OutcomeBuilder
from smtpraft.delivery.routes import DISCARD, Routes
from smtpraft.delivery.schedule.schedule import Schedule
from smtpraft.spool.ends import DISCARD_REPLY
from smtpraft.spool.types import MessageInfo

DISCARDED: Final = RecipientResult(DeliveryStatus.DELIVERED, 0, "2.0.0", DISCARD_REPLY, "discard")


class Discarder:
    """Discards messages as soon as they are committed."""

    def __init__(
        self,
        routes: Routes,
        schedule: Schedule,
        outcome_builder: OutcomeBuilder,
        outbox: Outbox,
        metrics: DeliveryMetrics,
    ) -> None:
        self._routes = routes
        self._schedule = schedule
        self._outcome_builder = outcome_builder
        self._outbox = outbox
        self._metrics = metrics

    def end(self, infos: Sequence[MessageInfo], count_max: Callable[[], int]) -> Sequence[MessageInfo]:
        """Report up to `count_max()` of these new messages as delivered, and return the others.

        Nothing is reported while older mail waits for `discard:`, or while it is suspended.
        """
        find = self._routes.find
        ended: list[MessageInfo] = []
        for info in infos:
            if len(info.recipients) == 1 and info.dsn is None:
                recipient = info.recipients[0]
                if find(recipient.address, info.sender_for(recipient)) is DISCARD:
                    ended.append(info)
        queue = self._schedule.queues.get(DISCARD) if ended else None
        if queue is None or queue.suspended or queue.ready or not (ended := ended[: count_max()]):
            return infos
        epochs = {info.id: info.epoch for info in ended}
        self._schedule.ended.update(epochs)
        for outcome in self._outcome_builder.delivered_batch(ended, DISCARDED, DISCARD):
            self._outbox.put(None, outcome)
        self._metrics.observe(DISCARD.transport.value, 0.0, len(ended))
        return [info for info in infos if info.id not in epochs]
