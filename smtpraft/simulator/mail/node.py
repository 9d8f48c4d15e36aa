"""The mail side of one simulated node: the real SMTP server, queue and delivery, put together as in `node.daemon`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from random import Random
from typing import Final

from msgspec.structs import replace

from smtpraft.cluster.commands.proposals import Proposals
from smtpraft.cluster.node import Node
from smtpraft.config import DeliverySettings, RouteSettings, SmtpSettings
from smtpraft.delivery import Delivery
from smtpraft.delivery.destination import DestinationQueue
from smtpraft.delivery.schedule import Job
from smtpraft.simulator.mail.client import DOMAINS
from smtpraft.simulator.mail.poison import PoisonBug, VirtualSandbox
from smtpraft.simulator.violation import Violation
from smtpraft.smtp import Services, SmtpServer
from smtpraft.spool import SpoolClient
from smtpraft.spool.client import Submission
from smtpraft.spool.machine import SpoolMachine

PORT: Final = 25
DESTINATIONS: Final = {domain: (f"192.0.2.{number}", PORT) for number, domain in enumerate(DOMAINS, 1)}
"""The address of each domain's mail server."""
DELIVERY: Final = DeliverySettings(
    routes=[RouteSettings(domain, f"smtp://{host}:{port}") for domain, (host, port) in DESTINATIONS.items()],
    retry_s=[0.3, 1.0, 2.0],
    connect_timeout_s=1.0,
    command_timeout_s=1.0,
    idle_timeout_s=1.0,
    messages_per_connection=5,
    tls="off",
)
"""The delivery settings of a simulated node, with short timeouts because a run is short."""
PATIENT: Final = replace(DELIVERY, command_timeout_s=8.0, idle_timeout_s=8.0)
"""Longer timeouts, so that a reply can arrive after the node has lost its lease and got another."""


def smtp_address(number: int) -> tuple[str, int]:
    """Return the SMTP address of the node with this number."""
    return f"10.0.0.{number + 1}", PORT


class _LeaseHolder:
    """The part of `Node` that delivery uses."""

    def __init__(self, node: Node) -> None:
        self.node_id = node.id
        self.lease_valid = node.lease_valid
        self.in_contact = node.in_contact


class _CheckedDelivery(Delivery):
    """Delivery that checks for a lease at the start of each job (M4), and triggers `bug` on a poison message."""

    bug: PoisonBug

    def take(self, queue: DestinationQueue) -> Job | None:
        job = super().take(queue)
        if job is not None and not self._node.lease_valid():
            raise Violation("M4", f"{self._node.node_id} begins to deliver {job.item.info.id} without a lease")
        if job is not None and job.item.info.sender in self.bug.senders:
            self.bug.strike(self._node.node_id)
            return None
        return job


class MailSide:
    """A simulated node's SMTP server, queue client and delivery. Call `start` after the cluster node has started."""

    def __init__(
        self,
        node: Node,
        proposals: Proposals,
        machine: SpoolMachine,
        number: int,
        *,
        directory: str,
        random: Random,
        wall: Callable[[], float],
        patient: bool,
        bug: PoisonBug,
        on_failure: Callable[[BaseException], None],
    ) -> None:
        self._proposals = proposals
        self._client = SpoolClient(node, machine, random_bits=random.getrandbits, level=lambda: node.status().level)
        self._smtp = SmtpServer(
            SmtpSettings(
                listen=["{}:{}".format(*smtp_address(number))],
                hostname=f"{node.id}.example",
                commit_timeout_s=2.0,
                command_timeout_s=10.0,
                data_timeout_s=5.0,
            ),
            Services(
                submit=self._submit,
                ready=lambda: True,  # Even without a majority: the commit decides whether a message is accepted.
                full=lambda: node.short_of_room,
                level=lambda: node.status().level,
                clock=wall,
                instance=node.id,
            ),
        )
        self._smtp.use_lane(node.lane, self._client)
        self.statistics = self._smtp.statistics
        self._delivery = _CheckedDelivery(
            PATIENT if patient else DELIVERY,
            client=self._client,
            node=_LeaseHolder(node),
            hostname=f"{node.id}.example",
            data_dir=directory,
            rng=random,
            on_failure=lambda _, error: on_failure(error),
            sandbox=VirtualSandbox(bug),
            level=lambda: node.status().level,
        )
        self._delivery.bug = bug

    def _submit(self, mail: Submission) -> None:
        """Propose a message that the compiled fast path did not take.

        A later command may overtake the fast path's messages, but not those of `Node.propose`. Here it may overtake
        both, so that a seed has the same history with and without the fast path. The workload's commands keep their
        order.
        """
        ordered = self._proposals._ordered_in_lane
        self._client.submit(mail)
        self._proposals._ordered_in_lane &= ordered

    async def start(self) -> None:
        """Start delivery and the SMTP server."""
        self._client.attach(asyncio.get_running_loop())
        await self._delivery.start()
        await self._smtp.start()
