"""The parts of a node that only look: events, history, overview; put together from what each part counts."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Iterable
from typing import Final

from aiohttp import web
from prometheus_client import Metric

from smtpraft.admin import overview, tracing
from smtpraft.admin.destinations import DestinationHandlers
from smtpraft.admin.events.feed import Feed
from smtpraft.admin.events.history import SAMPLE_S, History, Sample
from smtpraft.admin.events.watch import Watch
from smtpraft.admin.overview import Destination, Overview
from smtpraft.admin.site import StatusPages
from smtpraft.admin.tracing import Tracing
from smtpraft.cluster.node import Node
from smtpraft.delivery.delivery import Delivery
from smtpraft.smtp import SmtpServer, SmtpWorkers
from smtpraft.smtp.statistics import ACK_SECONDS_BOUNDS
from smtpraft.spool.client import SpoolClient
from smtpraft.storage.stats import SYNC_BUCKETS_S

log = logging.getLogger("smtpraft.cli.observing")

_NOT_DELIVERED: Final = ("deferred", "bounced", "expired")


class Monitoring:
    """For one node. A bug in here is said and costs the page, not the mail."""

    def __init__(
        self, node: Node, client: SpoolClient, smtp: SmtpServer | SmtpWorkers, delivery: Delivery, data_dir: str
    ) -> None:
        self._node = node
        self._smtp = smtp
        self._delivery = delivery
        self._client = client
        self._data_dir = data_dir
        self._tasks: list[asyncio.Task[None]] = []
        self.feed = Feed()
        self._watch = Watch(self.feed, node.status)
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
            connections=lambda: smtp.statistics.connections,
            ack_bounds=ACK_SECONDS_BOUNDS,
            sync_bounds=SYNC_BUCKETS_S,
            data_dir=data_dir,
        )
        self._tracing = Tracing(node, client)
        self._site = StatusPages(self.feed, self._watch, self._overview, self._tracing, client)
        destinations = DestinationHandlers(delivery.destination, delivery.suspend)
        self.routes: list[web.RouteDef] = [*self._site.routes(), *destinations.routes()]

    def start(self) -> None:
        """Begin to look; the node has started."""
        self._client.subscribe(self._watch.queue_changed)
        self._node.member_facts.answer(overview.OPERATION, self._overview.facts)
        self._node.member_facts.answer(tracing.OPERATION, self._tracing.here)
        loop = asyncio.get_running_loop()
        for work, name in (
            (self._watch.run(), "watch"),
            (self._remember(), "history"),
            (self._overview.keep(), "overview"),
        ):
            task = loop.create_task(work, name=f"observing-{name}")
            task.add_done_callback(self._ended)
            self._tasks.append(task)

    async def close(self) -> None:
        """End the streams, look no more."""
        self.feed.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def draining(self) -> None:
        """The node begins to stop: say so."""
        self._overview.draining = True
        self.feed.publish("cluster", "draining", f"{self._node.id} is stopping", node=self._node.id)

    def metrics(self) -> Iterable[Metric]:
        """Yield what the looking itself counts."""
        return self._site.metrics()

    async def _remember(self) -> None:
        while True:
            await asyncio.sleep(SAMPLE_S)
            self._history.look()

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
        """Return when those are tried again that are down, of the ones in `_destinations`."""
        since = time.time() - asyncio.get_running_loop().time()
        busiest = self._delivery.busiest(overview.DESTINATIONS_MAX)
        return {str(queue.destination): queue.outage.retry_at + since for queue, _ in busiest if queue.outage}

    def _destinations(self) -> list[Destination]:
        found = []
        for queue, waiting in self._delivery.busiest(overview.DESTINATIONS_MAX):
            down = (queue.outage.answer.text or "no connection") if queue.outage is not None else ""
            found.append((str(queue.destination), waiting, queue.connections, down))
        return found
