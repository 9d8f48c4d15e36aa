"""Decides who leads: when this node campaigns, when it gives leadership up, and to whom.

A fault never forbids a node to lead: it earns a `Penalty`. A leader cannot see who is barred, so it asks each voter
in turn: a *round*. None of this affects safety. Event loop thread only; times are monotonic seconds.

A node campaigns later, and ranks lower as a successor, if its disk is full, it is stalled, or it has just given up
leading. It refuses to lead only after `leader step-down`, while its log has no room for a vote, or while a write
*hangs*: it takes 1.5 election timeouts, and four times as long as usual. A hang counts only against a disk that is four
times as fast, because shared storage may pause all disks.

A leader steps down if no follower can get its last entries: its link is bad, or nothing has committed since it last
asked them to take over. The followers then drop the appends that still drain from a bad link, because each would put
off the election.
"""

import logging
from enum import IntEnum
from math import inf
from typing import Final

from smtpraft.cluster.base.settings import NodeOptions
from smtpraft.cluster.health.link_probe import CONGESTED_TEST_S, TEST_S
from smtpraft.cluster.health.stalls import Stalls
from smtpraft.cluster.network.heartbeats import Heartbeats
from smtpraft.cluster.network.stall_frames import Cause
from smtpraft.cluster.network.transport import Transport
from smtpraft.cluster.upkeep.disk_health import FAR_SLOWER, DiskHealth, DiskState
from smtpraft.config import ClusterSettings
from smtpraft.consensus import RawNode, Role
from smtpraft.consensus.config import ELECTION_RAFT
from smtpraft.types import NO_NODE, NodeId

stalls_log = logging.getLogger("smtpraft.cluster.replication.stalls")
disk_log = logging.getLogger("smtpraft.cluster.disk_health")

PENALTY_TIMEOUTS: Final = 2  # the delay for each step of the penalty: a node with a lower one has campaigned by then
PAUSE_TIMEOUTS: Final = 10  # between two rounds, because a leader takes no proposals while it tries to hand over
GAVE_UP_S: Final = 60
_DEFAULT_PRIORITY: Final = ClusterSettings().election_priority


class Penalty(IntEnum):
    """What speaks against a node as leader. It delays the node's own campaign, and lowers its rank as a successor."""

    NONE = 0
    DOUBTFUL = 1
    """It gave up leading within the last `GAVE_UP_S`, or its disk is far slower than the leader's."""
    FULL = 2
    STALLED = 3
    DEPOSED = 8
    """It has just stepped down. Even a stalled node comes first, because its verdict may be out of date."""


class Succession:
    """One node's decisions about leadership, and the only caller of `RawNode.transfer_leader`."""

    def __init__(
        self,
        options: NodeOptions,
        core: RawNode,
        heartbeats: Heartbeats,
        transport: Transport,
        disk: DiskHealth,
        stalls: Stalls,
    ) -> None:
        self._options = options
        self._core = core
        self._heartbeats = heartbeats
        self._transport = transport
        self._disk = disk
        self._stalls = stalls
        self._timeout_s = options.election_timeout_ms / 1000
        self._pause_s = PAUSE_TIMEOUTS * self._timeout_s
        self._untried: list[NodeId] = []
        self._round_at = self._gave_up_at = -inf
        self._deposed_term = self._round_index = -1  # the second is the commit index at the last round
        self._deposed_s = 0.0  # the delay of the first campaign in `_deposed_term`
        self._aside_until = 0.0
        self.gave_up = False
        """True if this node gave up leading within `GAVE_UP_S` before the last `check`."""
        self.successor = NO_NODE
        """The voter that was last asked to take over."""
        self.priorities: dict[NodeId, int] = {}
        """The `election_priority` that each voter has last reported; see `membership/placement.py`."""
        self.is_quiet = True
        """True if nothing speaks against this node and no round is under way, so that `check` is not urgent."""

    def check(self, now: float) -> None:
        """Act on the node's state. Call this several times per election timeout, unless `is_quiet`."""
        core, disk = self._core, self._disk
        self.gave_up = now - self._gave_up_at < GAVE_UP_S
        penalty = _penalty(self._stalls.is_stalled, disk.short_of_room, self.gave_up)
        delay_s = penalty * PENALTY_TIMEOUTS * self._timeout_s
        # A deposed leader delays only its first campaign. If no other node has won by then, perhaps none can.
        if core.term == self._deposed_term and now - self._gave_up_at < self._deposed_s + self._timeout_s:
            delay_s = self._deposed_s
        if disk.state is DiskState.SLOW:  # a timeout that is shorter than the vote would only spoil the election
            delay_s += min(disk.far_slower_s, self._pause_s)
        core.raft.delay_ticks = round(delay_s * 1000 / self._options.tick_ms)
        core.barred = disk.hangs or disk.waits_for_room or self.stands_aside(now)
        if core.role is not Role.LEADER:  # a new leader must first learn whether the others share its fault
            self._untried, self._round_at, self._round_index = [], now + min(self._pause_s, TEST_S), -1
        elif self._stalls.is_blamed:
            self._step_down(now)
        elif self._untried and not core.transfer_in_progress:
            self.hand_over(self._untried, now)
        elif (
            now >= self._round_at and (disk.hangs or penalty >= Penalty.FULL) and (better := self._better(penalty, now))
        ):
            self._make_way(better, now)
        self.is_quiet = not (penalty or core.barred or self._untried) and disk.state is DiskState.OK

    def stand_aside(self, until: float) -> None:
        """Do not campaign before `until`, because the operator has asked for that. 0 withdraws the request."""
        self._aside_until = until

    def stands_aside(self, now: float) -> bool:
        """True if this node may not campaign, because of `stand_aside`."""
        return now < self._aside_until

    def offer(self, node: NodeId, is_urgent: bool, now: float) -> bool:
        """As leader: hand over to the better placed `node`. Return False if a fault of its own outweighs that."""
        suits = self._penalty_of(node) < (Penalty.FULL if is_urgent else Penalty.DOUBTFUL)
        self.hand_over([node] if suits else [], now)
        return suits

    def hand_over(self, voters: list[NodeId], now: float) -> None:
        """As leader: begin a round, in which each of `voters` in turn is asked to take over."""
        if voters:
            self.successor, *self._untried = voters
            self._round_at, self.is_quiet = now + self._pause_s, False
            self._core.transfer_leader(self.successor)

    def _make_way(self, better: list[NodeId], now: float) -> None:
        core = self._core
        if self._round_index == core.commit_index < core.log.last_index:
            self._step_down(now)  # nothing has committed since the last round, so nobody can get its entries
            return
        if self._stalls.is_stalled:
            self._give_up(now)
        else:
            disk_log.warning("disk is not fit to lead state=%s, handing over to=%s", self._disk.state.value, better[0])
        self._round_index = core.commit_index
        self.hand_over(better, now)

    def _step_down(self, now: float) -> None:
        if self._options.election == ELECTION_RAFT:
            self._give_up(now)
            self._deposed_term, self._deposed_s = self._core.term, Penalty.DEPOSED * PENALTY_TIMEOUTS * self._timeout_s
            if self._stalls.causes().get(self._core.id) == Cause.LINK:
                self._deposed_s += CONGESTED_TEST_S  # the others hear its heartbeats until its link has drained
            self._core.step_down()

    def _give_up(self, now: float) -> None:
        if not self.gave_up:
            cause = self._stalls.causes().get(self._core.id, Cause.DISK.value)
            stalls_log.warning("giving up leadership cause=%s unfit_s=%d", cause, GAVE_UP_S)
        self._gave_up_at, self.gave_up = now, True

    def ranked(self, now: float) -> list[NodeId]:
        """Return the other reachable voters, the best first: by health, then by priority, then by the log's length."""
        rows = [row for row in self._core.members() if not row.is_learner and self._transport.connected(row.id)]
        rows.sort(key=lambda row: (self._rank(row.id, now), -row.match_index))
        return [row.id for row in rows]

    def _rank(self, node: NodeId, now: float) -> tuple[bool, Penalty, int]:
        hangs = self._lag_s(node, now) > self._disk.hang_s  # or does not answer
        return hangs, self._penalty_of(node), -self.priorities.get(node, _DEFAULT_PRIORITY)

    def _better(self, own: Penalty, now: float) -> list[NodeId]:
        """Return the voters that would lead better. A hang counts only against a far faster disk: all may pause."""
        own = own if own >= Penalty.FULL else Penalty.NONE
        limit_s = self._disk.writing_s / FAR_SLOWER if self._disk.hangs else 0.0
        bounds = {node: Penalty.STALLED if self._lag_s(node, now) < limit_s else own for node in self.ranked(now)}
        return [node for node, bound in bounds.items() if self._penalty_of(node) < bound]

    def _penalty_of(self, node: NodeId) -> Penalty:
        beats = self._heartbeats
        if node not in beats.disk_lag_ms:
            return Penalty.STALLED  # it has not answered this leader
        is_slower = beats.disk_lag_ms[node] / 1000 > max(self._timeout_s / 2, self._disk.far_slower_s)
        is_doubtful = is_slower or self._stalls.has_given_up(node)
        return _penalty(node in beats.stalled, node in beats.short_of_room, is_doubtful)

    def _lag_s(self, node: NodeId, now: float) -> float:
        """Return how long a write of `node` may take by now: its disk may have paused right after its last report."""
        return self._heartbeats.disk_lag_ms.get(node, 0) / 1000 + now - self._heartbeats.contact_at(node)


def _penalty(is_stalled: bool, is_full: bool, is_doubtful: bool) -> Penalty:
    if is_stalled:
        return Penalty.STALLED
    if is_full:
        return Penalty.FULL
    return Penalty.DOUBTFUL if is_doubtful else Penalty.NONE
