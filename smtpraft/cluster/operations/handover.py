"""Leadership transfer on request: chooses the successor, and waits for the result."""

from __future__ import annotations

from typing import Final

from smtpraft.cluster.replication.driver import Driver
from smtpraft.consensus import Role
from smtpraft.errors import SmtpRaftError
from smtpraft.types import NodeId

TRANSFER_S: Final = 1.0


async def hand_over(driver: Driver, to: NodeId | None) -> NodeId | None:
    """Transfer leadership to `to`, or to the most up-to-date peer with a healthy disk.

    Returns that node, or None if the transfer did not succeed within `TRANSFER_S`. Proposals wait meanwhile.

    Raises:
        SmtpRaftError: this node is not the leader, or `to` is not another reachable voter.
    """
    core = driver.core
    if core.role is not Role.LEADER:
        advice = f"{core.leader_id} does; ask there" if core.leader_id else "and knows no leader; try again later"
        raise SmtpRaftError(f"node {driver.id} does not lead, {advice}")
    matched = {
        node: row.match_index
        for node, row in core.status().progress.items()
        if node != driver.id and not row.is_learner and driver.transport.connected(node)
    }
    if to is None:
        beats, limit_ms = driver.heartbeats, driver.options.election_timeout_ms // 2
        slow = {node for node, lag_ms in beats.disk_lag_ms.items() if lag_ms >= limit_ms} | set(beats.short_of_room)
        to = max(matched, key=lambda node: (node not in slow, matched[node]), default=None)
    elif to not in matched:
        raise SmtpRaftError(f"{to} is not another reachable voter of this cluster")
    if to is None:
        return None
    target = to
    driver.guard(lambda: core.transfer_leader(target))
    return target if await driver.wait_until(lambda: core.role is not Role.LEADER, TRANSFER_S) else None
