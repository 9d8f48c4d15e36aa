"""Leadership transfer on request: chooses the successor, and waits for the result."""

from __future__ import annotations

from typing import Final

from smtpraft.cluster.replication.driver import Driver
from smtpraft.consensus import Role
from smtpraft.errors import OutcomeUnknown, SmtpRaftError
from smtpraft.types import NodeId

TRANSFER_S: Final = 1.0
REQUESTED_S_MAX: Final = 3.0  # below the admin API's time for a response
MAY_STILL: Final = "; it may still "
"""Marks an unknown outcome in the leader's response to another node, which carries an error as text alone."""


async def hand_over(driver: Driver, to: NodeId | None) -> NodeId | None:
    """Transfer leadership to `to`, or to the most up-to-date peer with a healthy disk.

    Returns that node, or None if the transfer did not succeed within `TRANSFER_S`. Proposals wait meanwhile.

    Raises:
        SmtpRaftError: this node is not the leader, or `to` is not another reachable voter.
    """
    target = _begin(driver, to)
    return target if target is not None and await _wait_replaced(driver, TRANSFER_S) else None


async def hand_over_on_request(driver: Driver, to: NodeId | None) -> NodeId | None:
    """As `hand_over`, for an operator. None means that there is no reachable voter, and that nothing was begun.

    Raises:
        OutcomeUnknown: the successor has not taken over yet. TIMEOUT_NOW cannot be withdrawn, so it still can.
        SmtpRaftError: as for `hand_over`.
    """
    target = _begin(driver, to)
    wait_s = min(max(TRANSFER_S, driver.options.election_timeout_ms / 1000), REQUESTED_S_MAX)
    if target is not None and not await _wait_replaced(driver, wait_s):
        raise OutcomeUnknown(
            f"{target} has not taken leadership over within {wait_s:g} s{MAY_STILL}do so: check with member list"
        )
    return target


async def _wait_replaced(driver: Driver, timeout_s: float) -> bool:
    return await driver.wait_until(lambda: driver.core.role is not Role.LEADER, timeout_s)


def _begin(driver: Driver, to: NodeId | None) -> NodeId | None:
    """Start the transfer, and return the successor; None if there is no reachable voter."""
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
        slow = {node for node, lag_ms in beats.disk_lag_ms.items() if lag_ms >= limit_ms}
        slow |= beats.short_of_room | beats.unfit
        to = max(matched, key=lambda node: (node not in slow, matched[node]), default=None)
    elif to not in matched:
        raise SmtpRaftError(f"{to} is not another reachable voter of this cluster")
    if to is None:
        return None
    target = to
    driver.guard(lambda: core.transfer_leader(target))
    return target
