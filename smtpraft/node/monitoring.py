"""Assemble the monitoring parts of a node: events, history, overview and tracing."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from prometheus_client import Metric

from smtpraft.admin import overview
from smtpraft.admin.destinations import DestinationHandlers
from smtpraft.admin.events.feed import Feed
from smtpraft.admin.events.history import SAMPLE_S, History, Sample
from smtpraft.admin.events.watch import Watch
from smtpraft.admin.overview import Destination, Overview
from smtpraft.admin.routes import Route
from smtpraft.admin.site import StatusPages
from smtpraft.admin.tracing import trace
from smtpraft.admin.views import DifferenceView
from smtpraft.cluster.node import Node
from smtpraft.delivery.delivery import Delivery
from smtpraft.history.search import MailSearch
from smtpraft.smtp import SmtpServer, SmtpWorkers
from smtpraft.smtp.statistics import ACK_SECONDS_BOUNDS
from smtpraft.spool.client import SpoolClient
from smtpraft.storage.stats import SYNC_BUCKETS_S

log = logging.getLogger("smtpraft.cli.observing")

_NOT_DELIVERED: Final = ("deferred", "bounced", "expired")


class Monitoring:
    """Runs the monitoring tasks of a node. If one fails, the error is logged and mail is not affected."""

    def __init__(
        self,
        node: Node,
        client: SpoolClient,
        smtp: SmtpServer | SmtpWorkers,
        delivery: Delivery,
        data_dir: str,
        differences: Callable[[], Sequence[DifferenceView]],
        search: MailSearch,
    ) -> None:
        self._node = node
        self._smtp = smtp
        self._delivery = delivery
        self._client = client
        self._data_dir = data_dir
        self._tasks: list[asyncio.Task[None]] = []
        self.feed = Feed()
        self._watch = Watch(self.feed, node.status, node.wait_changed)
        self._history = History(self._sample)
        self._overview = Overview(
            node,
            self._watch,
            self._history,
            counts=client.counts,
            oldest_age_s=client.oldest_age_s,
            destinations=self._destinations,
            next_tries=self._next_tries,
            suspended=lambda: {name: why.decode("utf-8", "replace") for name, why in delivery.suspended.items()},
            differences=differences,
            connections=lambda: smtp.statistics.connections,
            ack_bounds=ACK_SECONDS_BOUNDS,
            sync_bounds=SYNC_BUCKETS_S,
            data_dir=data_dir,
        )
        self._tracing = trace.Tracing(node, client, search)
        self._site = StatusPages(self.feed, self._overview, client)
        destinations = DestinationHandlers(delivery.destination, delivery.suspend)
        self.routes: list[Route] = [
            *self._site.routes(),
            *self._overview.routes(),
            *self._tracing.routes(),
            *destinations.routes(),
        ]

    def start(self) -> None:
        """Start the tasks. Call it after the node has started."""
        self._client.subscribe(self._watch.queue_changed)
        self._node.member_facts.answer(overview.OPERATION, self._overview.facts)
        self._node.member_facts.answer(trace.OPERATION, self._tracing.here)
        loop = asyncio.get_running_loop()
        for work, name in (
            (self._watch.run(), "watch"),
            (self._record_history(), "history"),
            (self._overview.keep(), "overview"),
        ):
            task = loop.create_task(work, name=f"observing-{name}")
            task.add_done_callback(self._ended)
            self._tasks.append(task)

    async def close(self) -> None:
        """End the event streams and stop the tasks."""
        self.feed.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def draining(self) -> None:
        """Report in the overview and as an event that the node is stopping."""
        self._overview.draining = True
        self.feed.publish("cluster", "draining", f"{self._node.id} is stopping", node=self._node.id)

    def metrics(self) -> Iterable[Metric]:
        """Yield the metrics of the event streams."""
        return self._site.metrics()

    async def _record_history(self) -> None:
        while True:
            await asyncio.sleep(SAMPLE_S)
            self._history.take_sample()

    @staticmethod
    def _ended(task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("observing ended by a bug task=%s; please report it", task.get_name(), exc_info=error)

    def _sample(self) -> Sample:
        statistics, results = self._smtp.statistics, self._delivery.metrics.recipients
        syncs = self._node.writer_stats.sync_counts if self._tasks else [0] * (len(SYNC_BUCKETS_S) + 1)
        return Sample(
            accepted=statistics.messages_received,
            delivered=results["delivered"],
            failed=sum(results[name] for name in _NOT_DELIVERED),
            ack_counts=tuple(statistics.ack_seconds.counts),
            sync_counts=tuple(syncs),
        )

    def _next_tries(self) -> dict[str, float]:
        """Return the time of the next attempt, in seconds since 1970, for each busy destination that is down."""
        since = time.time() - asyncio.get_running_loop().time()
        busiest = self._delivery.busiest(overview.DESTINATIONS_MAX)
        return {str(queue.destination): queue.outage.retry_at + since for queue, _ in busiest if queue.outage}

    def _destinations(self) -> list[Destination]:
        found = []
        for queue, waiting in self._delivery.busiest(overview.DESTINATIONS_MAX):
            down = (queue.outage.answer.text or "no connection") if queue.outage is not None else ""
            found.append((str(queue.destination), waiting, queue.connections, down))
        return found
