"""Where the leader belongs: at a voter that reaches every member, and from which a commit takes the least time.

Raft keeps a leader while a majority hears it, even if a member is cut off from it, or if all others are far from it.
So the leader surveys the voters: each pings all members, and reports who answered, and how soon.

    leader ── "reach" ──▶ voter ── "ping" ──▶ each member
           ◀── round trips, priority ──

The leader hands over when `SURVEYS` surveys in a row agree:

- to a voter that reaches all whom the leader reaches, and more; any `election_priority` above 0 will do;
- else to a voter of no lower priority, if clients would wait clearly less (`GAIN`, `GAIN_S_MIN`).

A hand-over is Raft's own transfer: a wrong choice costs time, never safety. Loop thread only; times are seconds.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from math import inf
from typing import Final, NamedTuple

import msgspec

from smtpraft.cluster.base.settings import NodeOptions
from smtpraft.cluster.network.distance import Distances
from smtpraft.cluster.network.heartbeats import Heartbeats
from smtpraft.cluster.network.member_facts import Requester
from smtpraft.cluster.network.rpc import Declined
from smtpraft.consensus import RawNode, Role
from smtpraft.consensus.config import ELECTION_RAFT
from smtpraft.errors import NotReplicated, OutcomeUnknown
from smtpraft.types import NodeId, node_order

log = logging.getLogger(__name__)

REACH: Final = "reach"
PING: Final = "ping"
PLACEMENT_QUESTIONS: Final = (REACH, PING)

SURVEYS: Final = 3
SURVEY_EVERY_S: Final = 5.0
URGENT_EVERY_S: Final = 0.5  # while a member is missed: three surveys outlast the longest pause before a new dial
MISSED_S_MIN: Final = 0.25
GAIN: Final = 0.25  # of the clients' wait: two sites that are about as good must not take turns
GAIN_S_MIN: Final = 0.010  # more than busy machines at one site differ by


class Reach(msgspec.Struct, frozen=True):
    """What one voter reports. `priority` is 0 while it must not lead, say because its disk is slow."""

    priority: int
    round_trips_s: dict[NodeId, float]


class Move(NamedTuple):
    """A hand-over, and its reason for the log."""

    to: NodeId
    reason: str
    urgent: bool
    """True if a member is cut off from the leader until then."""


Survey = Mapping[NodeId, Reach]
"""The reports of one moment, the leader's own among them."""


def choose(leader: NodeId, voters: Collection[NodeId], surveys: Sequence[Survey]) -> list[Move]:
    """Return the voters that are better placed than `leader` by all `surveys`, the best first."""
    reached = {leader}.union(*(survey[leader].round_trips_s for survey in surveys))
    own_s = _wait_s(leader, voters, reached, surveys)
    ranked = []
    for node in sorted(voters, key=node_order):
        if node == leader or not all(node in survey and survey[node].priority for survey in surveys):
            continue
        reaches = set.intersection(*({node, *survey[node].round_trips_s} for survey in surveys))
        priority, wait_s = surveys[-1][node].priority, _wait_s(node, voters, reaches, surveys)
        quicker = own_s - wait_s >= max(GAIN * own_s, GAIN_S_MIN)
        if reaches > reached:
            reason = f"it reaches {', '.join(sorted(reaches - reached))}, and this node does not"
        elif reaches == reached and quicker and priority >= surveys[-1][leader].priority:
            reason = f"a commit takes {wait_s * 1000:.0f} ms with it, and {own_s * 1000:.0f} ms with this node"
        else:
            continue
        ranked.append((-len(reaches), -priority, wait_s, Move(node, reason, reaches > reached)))
    return [move for *_, move in sorted(ranked)]


def _wait_s(leader: NodeId, voters: Collection[NodeId], members: set[NodeId], surveys: Sequence[Survey]) -> float:
    """Return the mean wait of clients at `members`: a round trip to `leader`, and one from there to a majority."""
    trips_s = {node: _round_trip_s(leader, node, surveys) for node in members}
    to_majority_s = sorted(trips_s.get(node, inf) for node in voters)[len(voters) // 2]
    return to_majority_s + sum(sorted(trips_s.values())) / len(trips_s)


def _round_trip_s(one: NodeId, other: NodeId, surveys: Sequence[Survey]) -> float:
    """Return the shortest round trip that either end has measured: load lengthens some, distance all."""
    if one == other:
        return 0.0
    ways = ((one, other), (other, one))
    return min(survey[at].round_trips_s.get(to, inf) for survey in surveys for at, to in ways if at in survey)


class Placement:
    """Surveys while this node leads, and answers the surveys of others. `lags` says why a voter is behind, if it is."""

    def __init__(
        self,
        options: NodeOptions,
        core: RawNode,
        heartbeats: Heartbeats,
        requests: Requester,
        distances: Distances,
        lags: Callable[[NodeId, float], str],
        clock: Callable[[], float],
    ) -> None:
        self._options = options
        self._core = core
        self._heartbeats = heartbeats
        self._requests = requests
        self._distances = distances
        self._lags = lags
        self._clock = clock
        self._ping_s = options.election_timeout_ms / 1000 / 3  # four round trips, where the timeout suits the network
        self._missed_s = max(MISSED_S_MIN, options.heartbeat_interval_ms / 1000 + self._ping_s / 2)
        self._surveys: deque[Survey] = deque(maxlen=SURVEYS)
        self._spaced: deque[Survey] = deque(maxlen=SURVEYS)
        """Those that are `SURVEY_EVERY_S` apart: urgent ones follow too closely to tell distance from a busy moment."""
        self._task: asyncio.Task[Survey] | None = None
        self._surveyed: list[NodeId] = []
        """The members that have answered heartbeats during all of `_surveys`."""
        self._term = 0
        self._surveyed_at = self._spaced_at = 0.0

    def sweep(self, now: float) -> None:
        """Begin a survey or judge one, if that is due; to be called several times a second."""
        core = self._core
        if core.role is not Role.LEADER or self._options.election != ELECTION_RAFT:
            return
        if core.term != self._term:
            self.close()
            self._term, self._surveyed_at, self._spaced_at = core.term, now, now
        heard = self._heard(now)
        if heard != self._surveyed:  # A member has come or gone: the last surveys were about another outage.
            self._surveyed = heard
            self._forget_last()
        if self._task is not None and self._task.done():
            survey, self._task = self._task.result(), None
            self._take(survey, now)
        peer_count = len(self._peers())
        every_s = SURVEY_EVERY_S if len(heard) == peer_count else URGENT_EVERY_S
        if self._task is None and heard and peer_count > 1 and now - self._surveyed_at >= every_s:
            self._surveyed_at = now
            self._task = asyncio.get_running_loop().create_task(self._survey(heard), name="placement-survey")

    def close(self) -> None:
        """Forget all surveys, and end the one that is under way."""
        self._spaced.clear()
        self._forget_last()

    def _forget_last(self) -> None:
        self._surveys.clear()
        if self._task is not None:
            self._task.cancel()
            self._task = None

    async def answer(self, question: str) -> Reach | None:
        """Answer one of `PLACEMENT_QUESTIONS`."""
        return await self._measure(self._peers()) if question == REACH else None

    async def missed_by(self, node: NodeId) -> list[NodeId]:
        """As leader: return the members that hear this node and that `node` reports to be out of its reach."""
        report = await self._report_of(node)
        if report is None:
            return []
        return [peer for peer in self._heard(self._clock()) if peer != node and peer not in report.round_trips_s]

    def _take(self, survey: Survey, now: float) -> None:
        self._surveys.append(survey)
        if self._surveyed_at - self._spaced_at >= SURVEY_EVERY_S:
            self._spaced_at = self._surveyed_at
            self._spaced.append(survey)
            self._judge(self._spaced, now, urgent=False)
        self._judge(self._surveys, now, urgent=True)

    def _judge(self, surveys: Sequence[Survey], now: float, *, urgent: bool) -> None:
        core = self._core
        if len(surveys) < SURVEYS or core.conf_change_pending or core.hands_over:
            return
        for move in choose(core.id, core.conf_state.voters, surveys):
            if move.urgent == urgent and not self._lags(move.to, now):
                log.info("handing over to a better placed node to=%s reason=%r", move.to, move.reason)
                self.close()
                core.transfer_leader(move.to)
                return

    def _peers(self) -> list[NodeId]:
        return [member.id for member in self._core.members() if member.id != self._core.id]

    def _heard(self, now: float) -> list[NodeId]:
        return [node for node in self._peers() if now - self._heartbeats.contact_at(node) <= self._missed_s]

    async def _survey(self, heard: Sequence[NodeId]) -> Survey:
        round_trip_s, least_s = self._heartbeats.round_trip_s, self._distances.least_s
        own = {node: min(round_trip_s.get(node, inf), least_s(node)) for node in heard}
        voters = [node for node in heard if node in self._core.conf_state.voters]
        # A member that answers pings and no heartbeats is not cut off: every other leader would miss it too.
        missed = [node for node in self._peers() if node not in heard]
        pinged, reports = await asyncio.gather(self._measure(missed), asyncio.gather(*map(self._report_of, voters)))
        own |= pinged.round_trips_s
        survey = {node: report for node, report in zip(voters, reports, strict=True) if report is not None}
        return survey | {self._core.id: Reach(self._options.election_priority, own)}

    async def _report_of(self, node: NodeId) -> Reach | None:
        try:
            return msgspec.convert(await self._requests.ask(node, REACH, {}, 3 * self._ping_s), Reach)
        except (Declined, NotReplicated, OutcomeUnknown, msgspec.ValidationError):
            return None

    async def _measure(self, peers: Sequence[NodeId]) -> Reach:
        trips_s = zip(peers, await asyncio.gather(*map(self._ping, peers)), strict=True)
        priority = self._options.election_priority if self._core.raft.promotable else 0
        return Reach(priority, {node: trip_s for node, trip_s in trips_s if trip_s is not None})

    async def _ping(self, node: NodeId) -> float | None:
        began = self._clock()
        try:
            await self._requests.ask(node, PING, {}, self._ping_s)
        except Declined:
            pass  # an older release does not know the question: that is an answer too
        except (NotReplicated, OutcomeUnknown):
            return None
        return min(self._clock() - began, self._distances.least_s(node))
