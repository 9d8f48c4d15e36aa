"""What those who stay know when a leader goes, and who takes over, and whose a lease is; whole nodes in one process."""

from __future__ import annotations

from collections.abc import AsyncIterator
from math import inf
from pathlib import Path

import pytest

from smtpraft.cluster import Node
from smtpraft.cluster.base import envelope
from smtpraft.cluster.network.rpc import Declined
from smtpraft.consensus import ChangeSingle, ChangeType, ConfChangeV2
from tests.waiting import until

from .cluster import DISK_TIMEOUT_S, Cluster, SteadyCluster

pytestmark = [pytest.mark.timeout(60)]


async def founded(cluster: Cluster) -> Cluster:
    """Start `cluster`; return it once its members are in the log."""
    await cluster.start_all()
    await until(lambda: all(node._driver.membership.roster.founded for node in cluster.nodes.values()))
    await until(lambda: all(node.has_quorum() for node in cluster.nodes.values()))
    return cluster


async def sole_candidate(cluster: Cluster) -> tuple[Node, list[Node]]:
    """Return the leader and the others, which stand in no election from now on."""
    leader = await cluster.leader()
    others = [node for node in cluster.nodes.values() if node is not leader]
    for node in others:
        node._driver.leadership.stand_aside_until = inf
        node._driver.core.barred = True
    return leader, others


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    made = await founded(SteadyCluster(tmp_path, 3))
    yield made
    await made.close()


@pytest.mark.nodes
async def test_who_stays_knows_that_the_leader_was_removed_though_nobody_leads_now(tmp_path: Path) -> None:
    """Nobody takes over from it, and its last heartbeat was before its removal was committed."""
    cluster = await founded(Cluster(tmp_path, 3))
    leader, others = await sole_candidate(cluster)
    assert await leader.change_members("remove", node=leader.id, force=True) == leader.id
    await cluster.stop(leader.id)
    await until(lambda: all(leader.id not in node._driver.membership.roster.members for node in others))
    for node in others:
        node._driver.leadership.stand_aside_until = 0.0
    await (await cluster.leader()).replicate(b"colour=blue")
    await cluster.close()


@pytest.mark.nodes
async def test_a_leader_that_the_others_need_for_an_election_is_not_removed(tmp_path: Path) -> None:
    """Of two voters one alone elects nobody, and would never hear that it need not ask the other."""
    cluster = await founded(Cluster(tmp_path, 2))
    leader, [other] = await sole_candidate(cluster)
    with pytest.raises(Declined, match="nobody took leadership over"):
        await leader.change_members("remove", node=leader.id, force=True)
    await other.replicate(b"colour=blue")
    await cluster.close()


async def test_a_leader_whose_disk_hangs_hands_over_to_a_voter(cluster: Cluster) -> None:
    """Though a learner has as much of the log, and was heard of first."""
    leader = await cluster.leader()
    voter, learner = (node for node in cluster.nodes.values() if node is not leader)
    driver = leader._driver
    driver.core.propose_conf_change(ConfChangeV2((ChangeSingle(ChangeType.ADD_LEARNER, learner.id),)))
    driver.want_turn()
    await until(lambda: driver.core.conf_state.learners == (learner.id,))
    driver.heartbeats.disk_lag_ms = {learner.id: 0, voter.id: 0}
    driver.writer.write_age_s = lambda: 2 * DISK_TIMEOUT_S  # type: ignore[method-assign]
    await until(lambda: voter.is_leader)


async def test_a_lease_waits_until_the_loop_knows_what_was_applied(cluster: Cluster) -> None:
    """The end of this node's session is applied, but the loop has not heard of it: its work is with others by now."""
    leader = await cluster.leader()
    driver = leader._driver
    await until(lambda: leader.lease_valid())
    held: list[object] = []
    driver.applier._deliver = held.append
    driver.core.propose([envelope.encode_down(driver.proposals.session, [])])
    driver.contact.leader_started_index = driver.entries.last_index  # as if a predecessor had left it
    driver.want_turn()
    driver.heartbeats.holder.give_up()
    await until(lambda: held and driver.applier.applied_index >= driver.contact.leader_started_index)
    assert leader.lease_expires_in_s() == 0
