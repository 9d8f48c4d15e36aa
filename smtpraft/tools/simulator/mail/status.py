"""What `smtpraft status` would say at a simulated node: the product's overview, without HTTP and certificates."""

from __future__ import annotations

import logging
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, Final, cast

from smtpraft.admin.overview import FACTS
from smtpraft.admin.troubles.condition import CONDITION
from smtpraft.admin.troubles.rules import TroubleView
from smtpraft.cluster.node import Node
from smtpraft.config import Config
from smtpraft.node.mail import MailService
from smtpraft.node.monitoring.monitoring import Monitoring
from smtpraft.runtime.tasks import Tasks
from smtpraft.smtp import SmtpServer
from smtpraft.spool import SpoolClient

log = logging.getLogger("smtpraft.simulator.mail.status")

NOT_SIMULATED: Final = ("clock", "certificate")
"""These troubles depend on the real clock, or on parts that a simulated node lacks."""
ABOUT_OUTCOMES: Final = ("refusals", "kept", "lost")
"""Simulated destinations refuse mail at random. These troubles would hide that a sick node is called healthy."""


class NodeTroubles:
    """Answers the other members' questions about this node, and collects the troubles of the cluster."""

    def __init__(
        self, node: Node, client: SpoolClient, service: MailService[SmtpServer], config: Callable[[], Config]
    ) -> None:
        monitoring = Monitoring(
            node,
            client,
            service.smtp,
            service.delivery,
            "",
            config=config,
            differences=list,
            history=cast(Any, SimpleNamespace(keeper=SimpleNamespace(problem=""), search=None)),
            mailboxes=service.accounts.mailboxes,
            identities=cast(Any, None),
            not_ready=service.readiness.failed,
            admin_address=lambda: ("", 0),
            document=service.document.state,
        )
        self._overview = monitoring._overview
        node.serve(FACTS, self._overview.facts)
        node.serve(CONDITION, monitoring._condition.report)
        self._tasks = Tasks(log, vital=True)
        self.troubles: list[TroubleView] | None = None
        """The result of the last `refresh` that has ended."""

    def refresh(self) -> None:
        """Begin to collect the troubles, unless that is under way."""
        if not self._tasks.running:
            self._tasks.start(self._collect(), "troubles")

    async def _collect(self) -> None:
        view, _ = await self._overview._make()
        self.troubles = [each for each in view.health.troubles if each.kind not in (*NOT_SIMULATED, *ABOUT_OUTCOMES)]
