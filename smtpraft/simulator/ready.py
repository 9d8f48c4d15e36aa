"""Checks the readiness of the healed nodes, once faults have ended.

L13  A member that reaches a majority is ready.
M10  A node that says that it is ready takes a message.
"""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Final

from smtpraft.admin.troubles.readiness import Readiness
from smtpraft.simulator.cluster import Cluster
from smtpraft.simulator.host import Host
from smtpraft.simulator.mail.traffic import MailTraffic
from smtpraft.simulator.timeline import S
from smtpraft.simulator.violation import Violation

WAIT_S: Final = 20


def check_ready(world: Cluster, healed: Sequence[Host], traffic: MailTraffic | None) -> None:
    """Check L13 and, with `traffic`, M10.

    Raises:
        Violation: a rule does not hold.
    """
    nodes = {
        host: Readiness(node=host.process.node, has_majority=host.process.node.has_quorum, clock=host.monotonic_s)
        for host in healed
        if host.process is not None
    }

    def unready() -> dict[str, tuple[str, ...]]:
        return {host.id: failed for host, each in nodes.items() if (failed := each.failed()) and "quorum" not in failed}

    timeline = world.timeline
    if unready() and not timeline.run_until(timeline.now + WAIT_S * S, stop=lambda: not unready()):
        raise Violation("L13", f"after {WAIT_S} s these checks of readiness fail: {unready()}")
    if traffic is None:
        return
    random = Random(f"ready {world.plan.seed}")
    sent = [traffic.send_one(host, random) for host, each in nodes.items() if not each.failed()]
    timeline.run_until(timeline.now + WAIT_S * S, stop=lambda: all(message.answer for message in sent))
    for message in sent:
        if message.outcome != "taken":
            raise Violation("M10", f"{message.node} says that it is ready, and answers {message.answer!r}")
