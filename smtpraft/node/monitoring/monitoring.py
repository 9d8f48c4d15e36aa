"""Assemble the monitoring parts of a node: events, charts, overview, domains and tracing."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Final

import msgspec
from aiohttp import web
from prometheus_client import Metric

from smtpraft.admin import overview
from smtpraft.admin.certificates import ASK_S, member_certificates
from smtpraft.admin.destinations import DestinationHandlers
from smtpraft.admin.domains import DnsCheckView, DomainHandlers
from smtpraft.admin.events import charts
from smtpraft.admin.events.activity import ACTIVITY, Activity
from smtpraft.admin.events.feed import Feed
from smtpraft.admin.events.rates import SAMPLE_S, History, Sample
from smtpraft.admin.events.watch import Watch
from smtpraft.admin.identities import Identities
from smtpraft.admin.links import LinkHandlers
from smtpraft.admin.metrics import gauge, labelled, route_troubles
from smtpraft.admin.overview import Destination, Overview
from smtpraft.admin.routes import Route
from smtpraft.admin.site import StatusPages
from smtpraft.admin.tracing import trace
from smtpraft.admin.tracing.senders import SenderHandlers
from smtpraft.admin.troubles import condition
from smtpraft.admin.troubles.losses import Losses, current_losses
from smtpraft.admin.troubles.service import ServiceFacts
from smtpraft.admin.views import DifferenceView
from smtpraft.cluster.node import Node
from smtpraft.config import Config
from smtpraft.control.document import DocumentState
from smtpraft.control.keys import KeyState, StoredKey
from smtpraft.delivery.delivery import Delivery
from smtpraft.delivery.smtp.verify import Mailboxes
from smtpraft.errors import SmtpRaftError, Stopped
from smtpraft.node import compiled_parts
from smtpraft.node.monitoring.condition import OwnCondition
from smtpraft.node.monitoring.dnscheck import DnsCheckRequest, check_dns, failed_check
from smtpraft.node.monitoring.last_deliveries import LastDeliveries
from smtpraft.node.workers.pool import SmtpWorkers
from smtpraft.runtime.tasks import Tasks
from smtpraft.smtp import SmtpServer
from smtpraft.smtp.statistics import ACK_SECONDS_BOUNDS
from smtpraft.spool.client import SpoolClient
from smtpraft.spool.history.node import NodeHistory
from smtpraft.storage.stats import SYNC_BUCKETS_S

log = logging.getLogger("smtpraft.cli.observing")

KEEP_S: Final = 20.0
SCAN_PAUSE_S_MIN: Final = 2.0
SCAN_PAUSE_S_MAX: Final = 20.0  # less than the 30 s after which stuck mail is a trouble
SCAN_PAUSE_FACTOR: Final = 10  # between those, the pause is so many times as long as the last scan
SAVE_S: Final = 1.0  # how long a node that stops waits for its disk to take its files

_MAIL_STAGES: Final = ("mail", "rcpt", "data")


class Monitoring:
    """Runs the monitoring tasks of a node. If one fails, the error is logged and mail is not affected."""

    def __init__(
        self,
        node: Node,
        client: SpoolClient,
        smtp: SmtpServer | SmtpWorkers,
        delivery: Delivery,
        data_dir: str,
        *,
        config: Callable[[], Config],
        differences: Callable[[], Sequence[DifferenceView]],
        history: NodeHistory,
        mailboxes: Mailboxes,
        identities: Identities,
        not_ready: Callable[[], Sequence[str]],
        admin_address: Callable[[], tuple[str, int]],
        failed_tasks: Callable[[], Sequence[str]] = tuple,
        service: Callable[[], ServiceFacts] = ServiceFacts,
        document: Callable[[], DocumentState] = DocumentState,
        login_problem: Callable[[], str] = str,
        idle_keys: Callable[[], Sequence[StoredKey] | None] = lambda: None,  # None without a document
        may_operate: Callable[[web.Request], bool] = lambda request: False,
    ) -> None:
        self._node = node
        self._smtp = smtp
        self._delivery = delivery
        self._client = client
        self._config = config
        self._identities = identities
        self._idle_keys = idle_keys
        self._tasks = Tasks(log, vital=False)
        self._is_started = False
        self._has_charts = False  # until the saved charts are loaded, they must not be overwritten
        self.feed = Feed()
        self.activity = Activity(node, node.id)
        self._watch = Watch(self.feed, node.status, node.wait_changed, client.to_wall_ms)
        self._history = History(self._sample)
        self._charts = charts.Charts(node, node.id, Path(data_dir), self._sample(), ACK_SECONDS_BOUNDS)
        self._condition = OwnCondition(
            config,
            delivery,
            mailboxes,
            history_problem=lambda: history.keeper.problem,
            broken_filters=lambda: dict(smtp.statistics.broken_filters.keys()),
            not_ready=not_ready,
            wall_ahead_ms=client.wall_ahead_ms,
            admin_address=admin_address,
            failed_tasks=failed_tasks,
            database=node.state_report,
            document=document,
            stall=lambda: node.status().stalled.get(node.id, ""),
            login_problem=login_problem,
            on_outages=self.activity.observe_outages,
        )
        self._last_deliveries = LastDeliveries(Path(data_dir), delivery.route_records.last_deliveries)
        mailboxes.on_deferred = delivery.route_records.lookup_deferred
        self._domains = DomainHandlers(self._condition.domains, self.check_dns)
        self._overview = Overview(
            node,
            self._watch,
            self._history,
            self._charts,
            counts=client.counts,
            losses=self._losses,
            oldest_age_s=client.oldest_age_s,
            destinations=self._destinations,
            next_tries=self._next_tries,
            suspended=lambda: {name: why.decode("utf-8", "replace") for name, why in delivery.suspended.items()},
            differences=differences,
            connections=lambda: smtp.statistics.connections,
            ack_bounds=ACK_SECONDS_BOUNDS,
            sync_bounds=SYNC_BUCKETS_S,
            data_dir=data_dir,
            service=service,
            may_operate=may_operate,
            compiled=compiled_parts.complete(compiled_parts.parts()),
        )
        self._tracing = trace.Tracing(node, client, history.search)
        self._site = StatusPages(self.feed, self._overview, client)
        destinations = DestinationHandlers(delivery.destination, delivery.suspend)
        self.routes: list[Route] = [
            *self._site.routes(),
            *self._overview.routes(),
            *self._charts.routes(),
            *self._domains.routes(),
            *self._tracing.routes(),
            *LinkHandlers(node).routes(),
            *destinations.routes(),
            *self.activity.routes(),
            *SenderHandlers(history.keeper, client.to_wall_ms).routes(),
        ]

    def start(self) -> None:
        """Start the tasks. Call it after the node has started."""
        self._client.subscribe(self._watch.queue_changed)
        self._node.serve(overview.FACTS, self._overview.facts)
        self._node.serve(trace.WHERE, self._tracing.here)
        self._node.serve(charts.CHARTS, self._charts.own)
        self._node.serve(condition.CONDITION, self._condition.report)
        self._node.serve(ACTIVITY, self.activity.own)
        self._is_started = True
        self._tasks.start(self._watch.run(), "observing-watch")
        self._tasks.start(self._record_history(), "observing-history")
        self._tasks.start(self._keep(), "observing-overview")
        self._tasks.start(self._scan_queue(), "observing-queue")

    async def close(self) -> None:
        """End the event streams, stop the tasks and save the charts and the times of the last deliveries."""
        self.feed.close()
        await self._tasks.close()
        await self._domains.close()
        if self._has_charts:
            self._charts.add(self._sample())
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(SAVE_S):
                    await asyncio.gather(self._charts.save(), self._last_deliveries.save())

    def draining(self) -> None:
        """Report in the overview and as an event that the node is stopping."""
        self._overview.draining = True
        self.feed.publish("cluster", "draining", f"{self._node.id} is stopping", node=self._node.id)

    def metrics(self) -> Iterable[Metric]:
        """Yield the metrics of the event streams, and those of the troubles that are about outcomes."""
        yield from self._site.metrics()
        own, losses = self._condition, self._losses()
        routes = own.failing_routes()
        yield route_troubles(routes.listed)
        yield labelled(
            "routes_refusing",
            "Routes that refuse a large share of the mail; `critical` if mail has been stuck for 15 minutes.",
            "level",
            {"critical": routes.counts["", True], "warning": routes.counts["", False]},
        )
        deferring = sum(outage.cause == "account" for outage in own.observe_outages())
        yield gauge("routes_deferring", "Relays that defer all mail because of our quota or account.", deferring)
        yield labelled(
            "mail_lost_recently",
            "1 for an hour after a failed message was deleted, and its sender could not be told.",
            "senders",
            {
                "users": bool(losses.dropped.messages),
                "strangers": bool(losses.of_strangers.messages or losses.looped.messages),
            },
        )
        yield gauge("logins_failing", "1 while no Dovecot server checks logins.", bool(own.login_problem()))
        text = "1 if mail for other domains has gone into the default Maildirs."
        yield gauge("delivery_unrouted", text, bool(own.stray_domains()))

    def _losses(self) -> Losses:
        return current_losses(self._client.counts(), self._client.losses(), self._client.now_ms())

    async def _record_history(self) -> None:
        await self._charts.load()
        self._has_charts = True
        while True:
            await asyncio.sleep(SAMPLE_S)
            self._charts.add(sample := self._history.take_sample())
            self.activity.observe_counts(sample)
            self._condition.filters.observe(self._smtp.statistics.filter_verdicts, time.monotonic())
            self._condition.load.observe(time.monotonic())
            self._condition.probe_stores(time.monotonic())
            self._delivery.troubles.review(self._delivery.suspended)

    async def _scan_queue(self) -> None:
        await self._last_deliveries.load()
        took_s = 0.0
        while True:
            await asyncio.sleep(min(max(SCAN_PAUSE_FACTOR * took_s, SCAN_PAUSE_S_MIN), SCAN_PAUSE_S_MAX))
            began = time.monotonic()
            with contextlib.suppress(SmtpRaftError):  # the node is stopping, or its queue is being replaced
                await self._delivery.waiting.scan()
            took_s = time.monotonic() - began

    async def _keep(self) -> None:
        while True:
            await asyncio.sleep(KEEP_S)
            self._condition.observe_outages()
            with contextlib.suppress(Stopped):
                await asyncio.gather(self._overview.keep(), self._charts.keep(), self._last_deliveries.save())

    async def check_dns(self, only: str | None = None) -> DnsCheckView:
        """Check the records of the nodes, and those of one domain or of all."""
        try:
            found = await asyncio.gather(self._identities.get_identities(), member_certificates(self._node, ASK_S))
        except SmtpRaftError as error:
            return failed_check(str(error))
        identities, certificates = map(msgspec.to_builtins, found)
        idle = self._idle_keys()
        is_adopted = idle is not None
        next_keys = {key.name: key.record for key in idle or () if key.state is KeyState.NEXT}
        return await check_dns(DnsCheckRequest(self._config(), identities, certificates, only, is_adopted, next_keys))

    def _sample(self) -> Sample:
        statistics, results = self._smtp.statistics, self._delivery.metrics.recipients
        syncs = self._node.writer_stats.sync_counts if self._is_started else [0] * (len(SYNC_BUCKETS_S) + 1)
        returned = results["bounced"] + results["expired"]
        rejected = statistics.messages_rejected.items()
        refused = [(code, count) for (stage, code), count in rejected if stage in _MAIL_STAGES]
        return Sample(
            accepted=statistics.messages_received,
            delivered=results["delivered"],
            failed=results["deferred"] + returned,
            ack_counts=tuple(statistics.ack_seconds.counts),
            sync_counts=tuple(syncs),
            deferred=results["deferred"],
            returned=returned,
            refused=sum(count for _, count in refused),
            refused_for_now=sum(count for code, count in refused if code < 500),
        )

    def _next_tries(self) -> dict[str, float]:
        """Return the time of the next attempt, in seconds since 1970, for each busy destination that is down."""
        since = time.time() - asyncio.get_running_loop().time()
        busiest = self._delivery.busiest(overview.DESTINATIONS_MAX)
        return {str(queue.destination): queue.outage.retry_at + since for queue, _ in busiest if queue.outage}

    def _destinations(self) -> list[Destination]:
        found, stranded = [], {each.destination for each in self._delivery.reassigner.stranded}
        refusing = {route.name: route.described for route in self._condition.failing_routes().listed}
        for queue, waiting in self._delivery.busiest(overview.DESTINATIONS_MAX):
            outage = queue.outage
            down = refusing.get(str(queue.destination), "") if outage is None else outage.answer.text or "no connection"
            if down and queue.destination in stranded:
                down = f"from {self._node.id}, but not from another node: {down}"
            found.append((str(queue.destination), waiting, queue.connections, down))
        return found
