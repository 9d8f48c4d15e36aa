"""Leadership transfer on request: asks `replication/succession.py` for it, and waits for the result."""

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
    """Transfer leadership to `to`, or to the best voter that takes over.

    Returns that node, or None if the transfer did not succeed within `TRANSFER_S`. Proposals wait meanwhile.

    Raises:
        SmtpRaftError: this node is not the leader, or `to` is not another reachable voter.
    """
    return driver.succession.successor if _begin(driver, to) and await _wait_replaced(driver, TRANSFER_S) else None


async def hand_over_on_request(driver: Driver, to: NodeId | None) -> NodeId | None:
    """As `hand_over`, for an operator. None means that there is no reachable voter, and that nothing was begun.

    Raises:
        OutcomeUnknown: the successor has not taken over yet. TIMEOUT_NOW cannot be withdrawn, so it still can.
        SmtpRaftError: as for `hand_over`.
    """
    if not _begin(driver, to):
        return None
    wait_s = min(max(TRANSFER_S, driver.options.election_timeout_ms / 1000), REQUESTED_S_MAX)
    is_replaced, target = await _wait_replaced(driver, wait_s), driver.succession.successor
    if not is_replaced:
        raise OutcomeUnknown(
            f"{target} has not taken leadership over within {wait_s:g} s{MAY_STILL}do so: check with member list"
        )
    return target


async def _wait_replaced(driver: Driver, timeout_s: float) -> bool:
    return await driver.wait_until(lambda: driver.core.role is not Role.LEADER, timeout_s)


def _begin(driver: Driver, to: NodeId | None) -> bool:
    """Start the transfer. Return False if there is no reachable voter."""
    core = driver.core
    if core.role is not Role.LEADER:
        advice = f"{core.leader_id} does; ask there" if core.leader_id else "and knows no leader; try again later"
        raise SmtpRaftError(f"node {driver.id} does not lead, {advice}")
    voters = driver.succession.ranked(driver.now())
    if to is not None and to not in voters:
        raise SmtpRaftError(f"{to} is not another reachable voter of this cluster")
    driver.guard(lambda: driver.succession.hand_over(voters if to is None else [to], driver.now()))
    return bool(voters)
