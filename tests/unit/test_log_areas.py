"""The area of a log line is the name of its logger. Operators search for it, so it stays when its module moves."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Final

PACKAGE: Final = Path(__file__).parents[2] / "smtpraft"

RELEASED: Final = frozenset(
    [
        "__main__",
        "acme.renewal",
        "acme.store",
        "admin.destinations",
        "admin.gate",
        "admin.keys",
        "admin.loglevel",
        "admin.members",
        "admin.people",
        "admin.queue",
        "admin.server",
        "admin.site",
        "admin.token",
        "aiohttp.server",
        "cli.daemon",
        "cli.logs",
        "cli.manager",
        "cli.observing",
        "cli.reload",
        "cli.serve",
        "cluster.abstention",
        "cluster.admission",
        "cluster.applier",
        "cluster.changes",
        "cluster.compaction",
        "cluster.connection",
        "cluster.contact",
        "cluster.disk_health",
        "cluster.distance",
        "cluster.driver",
        "cluster.enrolment",
        "cluster.joining",
        "cluster.members",
        "cluster.membership.placement",
        "cluster.memory",
        "cluster.node",
        "cluster.preference",
        "cluster.proposing",
        "cluster.requests",
        "cluster.roster",
        "cluster.scrubbing",
        "cluster.secret",
        "cluster.sessions",
        "cluster.snapshot_files",
        "cluster.snapshot_receiver",
        "cluster.snapshot_sender",
        "cluster.snapshots",
        "cluster.steward",
        "cluster.timekeeping",
        "cluster.transport",
        "cluster.upkeep.relief",
        "delivery.delivery",
        "delivery.internet.policies",
        "delivery.internet.policy_records",
        "delivery.internet.resolver",
        "delivery.internet.servers",
        "delivery.internet.sites",
        "delivery.internet.tls_policy",
        "delivery.maildir",
        "delivery.poison.guard",
        "delivery.reader",
        "delivery.records",
        "delivery.smtp.first_server",
        "delivery.smtp.login",
        "delivery.smtp.mailboxes",
        "delivery.smtp.session",
        "delivery.smtp.watchdog",
        "delivery.smtp.worker",
        "delivery.smtp_client",
        "delivery.tls.client",
        "delivery.workers",
        "filters.chain",
        "filters.child",
        "filters.senders.blocklists",
        "history.keeper",
        "limits.exchange",
        "logins.bans",
        "logins.cluster",
        "logins.dovecot",
        "logins.node",
        "logins.talk",
        "node.certificates",
        "node.comparison.comparison",
        "node.comparison.exchange",
        "node.garbage",
        "node.outgoing.service",
        "node.outgoing.sessions",
        "node.signing",
        "recipients.book",
        "recipients.confirmed",
        "recipients.secret",
        "sandbox.pool",
        "smtp.authentication",
        "smtp.authors",
        "smtp.connection",
        "smtp.external.process",
        "smtp.external.stage",
        "smtp.fast",
        "smtp.filters",
        "smtp.handler",
        "smtp.limits",
        "smtp.protocol",
        "smtp.proxy",
        "smtp.rules",
        "smtp.server",
        "smtp.signing",
        "smtp.worker",
        "smtp.worker_link",
        "smtp.workers",
        "smtp.workers.questions",
        "spool.checkpointer",
        "spool.client",
        "spool.database.vacuum",
        "spool.machine",
        "spool.reader",
        "spool.recordclient",
        "spool.reports",
        "spool.uploads",
        "storage.descriptors",
        "storage.disk",
        "storage.healing",
        "storage.recovery",
        "storage.room",
        "storage.spares",
        "storage.wal",
        "storage.writer",
    ]
)
"""The areas of all releases. A module that moves names its logger: `logging.getLogger("smtpraft.cli.daemon")`."""


def test_every_released_area_is_still_logged() -> None:
    assert RELEASED - {area for _, area in areas()} == set()


def test_a_new_area_is_the_name_of_its_module() -> None:
    assert {(name, area) for name, area in areas() if area not in {name, "__main__", *RELEASED}} == set()


@cache
def areas() -> tuple[tuple[str, str], ...]:
    return tuple(find_areas())


def find_areas() -> Iterator[tuple[str, str]]:
    """Yield each module that makes a logger, and the area that its lines have."""
    for path in PACKAGE.rglob("*.py"):
        name = ".".join(path.relative_to(PACKAGE).with_suffix("").parts)
        text = path.read_text()
        if "getLogger(__name__)" in text:
            # Under `python -m`, the module's `__name__` is "__main__".
            yield name, "__main__" if 'if __name__ == "__main__":' in text else name
        for logger in re.findall(r'getLogger\(\s*"([^"]*)"', text):
            if logger != "smtpraft":  # the parent of all, which only sets their level
                yield name, logger.removeprefix("smtpraft.")
