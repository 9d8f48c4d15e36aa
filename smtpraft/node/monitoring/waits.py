"""Finds out why queued mail waits, for the admin API."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Iterable, Mapping
from typing import Final

from smtpraft.admin.overview import Overview
from smtpraft.admin.tracing.waits import RecipientWaits, Wait, WaitCause
from smtpraft.control.backups import awaits_old_cluster
from smtpraft.delivery.routes import NO_ROUTE, SOURCE_MARK, Destination
from smtpraft.node.monitoring.parts import MonitoredNode
from smtpraft.spool.history.search import FoundMessage
from smtpraft.spool.types import MessageInfo, Recipient

OVERDUE_MS: Final = 2000  # mail that is due for less is being sent, so the members are not asked about it
RECIPIENTS_PER_TURN: Final = 100


class NodeWaits:
    """Implements `admin.tracing.waits.Waits`, which describes the methods."""

    def __init__(self, parts: MonitoredNode, overview: Overview) -> None:
        self._parts = parts
        self._delivery = parts.mail.delivery
        self._overview = overview
        self._recipients_seen = itertools.count(1)  # over all messages: a turn of a busy loop for each is too slow

    async def of(self, messages: Iterable[FoundMessage]) -> dict[int, RecipientWaits]:
        found: dict[int, RecipientWaits] = {}
        outages: Mapping[str, str] | None = None
        for message in messages:
            if (info := message.info) is None or info.held or message.story.end:
                continue
            found[message.story.number] = waits = dict[int, Wait]()
            async for recipient, destination in self._routed(info, message.queued_recipients):
                wait = self._wait(info, recipient, destination)
                due_ms = max(info.accepted_ms, recipient.next_attempt_ms)
                if wait.cause is WaitCause.DUE and self._parts.client.now_ms() - due_ms >= OVERDUE_MS:
                    if outages is None:
                        outages = await self._overview.outages()
                    if why := outages.get(destination.name):
                        wait = Wait(destination.name, WaitCause.DOWN, f"{destination} is down: {why}")
                waits[recipient.ordinal] = wait
        return found

    def destination(self, name: str) -> str:
        return name if name == NO_ROUTE.name else self._delivery.destination(name).name

    async def bound_for(self, info: MessageInfo, destination: str) -> frozenset[int]:
        ordinals = set()
        async for recipient, found in self._routed(info, info.recipients):
            if found.name == destination or (found.mx and found.name.partition(SOURCE_MARK)[0] == destination):
                ordinals.add(recipient.ordinal)
        return frozenset(ordinals)

    async def _routed(
        self, info: MessageInfo, recipients: Iterable[Recipient]
    ) -> AsyncIterator[tuple[Recipient, Destination]]:
        """Yield the open ones of `recipients`, each with its destination. There may be thousands."""
        for recipient in recipients:
            if next(self._recipients_seen) % RECIPIENTS_PER_TURN == 0:
                await asyncio.sleep(0)
            if not recipient.state.final:
                yield recipient, self._delivery.destination_of(info, recipient)

    def _wait(self, info: MessageInfo, recipient: Recipient, destination: Destination) -> Wait:
        """Return the wait as far as this node knows it. Only the owner knows of an outage."""
        name = destination.name
        if (why := self._delivery.suspended.get(name)) is not None:
            reason = f"delivery to {name} is suspended ({why.decode('utf-8', 'replace')})"
            return Wait(name, WaitCause.SUSPENDED, reason)
        if reason := self._why_stopped(info.owner):
            return Wait(name, WaitCause.STOPPED, reason)
        if destination == NO_ROUTE:
            return Wait(name, WaitCause.NO_ROUTE, "no route in delivery.routes matches it")
        if recipient.next_attempt_ms > self._parts.client.now_ms():
            return Wait(name, WaitCause.DEFERRED, "the last attempt was deferred")
        return Wait(name, WaitCause.DUE, f"an attempt at {name} is running, or waits for a connection or a rate limit")

    def _why_stopped(self, owner: str) -> str:
        node = self._parts.node
        if not node.has_quorum():
            return f"{node.id} reaches no majority of the nodes"
        if awaits_old_cluster(self._parts.mail.records):
            return "the cluster was restored, and delivery is not allowed yet"
        if owner == node.id and not self._delivery.is_gate_open():
            return f"{owner} may not deliver now"
        return ""
