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
from smtpraft.smtp import SmtpServer
from smtpraft.spool import SpoolClient
from smtpraft.spool.client import Submission
from smtpraft.spool.machine import SpoolMachine
from smtpraft.spool.queue import POISON

PORT: Final = 25
DESTINATIONS: Final = {domain: (f"192.0.2.{number}", PORT) for number, domain in enumerate(DOMAINS, 1)}
"""Where the mail servers of each domain are."""
DELIVERY: Final = DeliverySettings(
    routes=[RouteSettings(domain, f"smtp://{host}:{port}") for domain, (host, port) in DESTINATIONS.items()],
    retry_s=[0.3, 1.0, 2.0],
    connect_timeout_s=1.0,
    command_timeout_s=1.0,
    idle_timeout_s=1.0,
    messages_per_connection=5,
    tls="off",
)
"""As a patient node's, but for the times: a day is short."""
PATIENT: Final = replace(DELIVERY, command_timeout_s=8.0, idle_timeout_s=8.0)
"""A reply may come after the node has lost its lease and got another."""


def smtp_address(number: int) -> tuple[str, int]:
    """Return where the node with this number takes mail."""
    return f"10.0.0.{number + 1}", PORT


class _LeaseHolder:
    """What delivery needs of the node."""

    def __init__(self, node: Node) -> None:
        self.node_id = node.id
        self.lease_valid = node.lease_valid
        self.in_contact = node.in_contact


class _JudgedDelivery(Delivery):
    """M4: a node begins no delivery without a lease. Beginning that of a poison message triggers `bug`."""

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
    """What a node has besides `cluster`; `start` comes after the node's own."""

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
        self._client = SpoolClient(node, machine, random_bits=random.getrandbits)
        self._smtp = SmtpServer(
            SmtpSettings(
                listen=["{}:{}".format(*smtp_address(number))],
                hostname=f"{node.id}.example",
                commit_timeout_s=2.0,
                command_timeout_s=10.0,
                data_timeout_s=5.0,
            ),
            submit=self._submit,
            ready=lambda: True,  # Also without a majority: whether a letter is taken, the commit decides.
            full=lambda: node.short_of_room,
            clock=wall,
            instance=node.id,
        )
        self._smtp.use_lane(node.lane, self._client)
        self.statistics = self._smtp.statistics
        self._delivery = _JudgedDelivery(
            PATIENT if patient else DELIVERY,
            client=self._client,
            node=_LeaseHolder(node),
            hostname=f"{node.id}.example",
            data_dir=directory,
            rng=random,
            on_failure=on_failure,
            sandbox=VirtualSandbox(bug),
            marks_poison=lambda: node.status().level >= POISON,
        )
        self._delivery.bug = bug

    def _submit(self, mail: Submission) -> None:
        """Propose a letter that the compiled front has not taken.

        A later command may overtake the front's letters, but not those of `Node.propose`. Here it may overtake both, so
        that a seed is one history with and without the front. The workload's commands keep their order.
        """
        ordered = self._proposals._ordered_in_lane
        self._client.submit(mail)
        self._proposals._ordered_in_lane &= ordered

    async def start(self) -> None:
        """Begin."""
        self._client.attach(asyncio.get_running_loop())
        await self._delivery.start()
        await self._smtp.start()
