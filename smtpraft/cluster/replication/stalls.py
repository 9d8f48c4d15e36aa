"""Finds nodes that answer heartbeats but do not do their work, and takes their duties away.

The leader judges, because a follower cannot see how far it is behind. A node is *stalled* if

    disk, database   it has made no progress for a lease period (`vitals.py`), and a node without pauses is ahead of it
    cpu              it is starved, and has been for long as a follower or is a lease period behind; half of the others
                     have no pauses
    link             something waits, and its link fails the test (`link_test.py`). If the links that pass do not make a
                     majority, the verdict is on the leader instead

So if all nodes are slow together, none is stalled. A stalled node gets no lease, and the usual DOWN entry moves its
work. Until it has caught up, it opens no session, and campaigns only if the cluster stays without a leader.

A leader that is stalled or starved hands over. With a bad link it steps down instead, because no follower can get its
last entries. It then counts as unfit for a while, so that leaders do not step down in turn. The last one stays for
`UNFIT_S`, and all nodes report that nothing commits.

No verdict affects safety: withholding a lease, handing over and stepping down are allowed at any time. Members of older
releases are not judged. Event loop thread only; times are monotonic seconds.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping
from math import inf
from typing import Final

from msgspec.structs import replace

from smtpraft.cluster.base.settings import NodeOptions
from smtpraft.cluster.commands.proposals import Proposals
from smtpraft.cluster.network import progress
from smtpraft.cluster.network.distance import TIMEOUT_ROUND_TRIPS, median_s
from smtpraft.cluster.network.heartbeats import Heartbeats
from smtpraft.cluster.network.progress import Cause, ProgressReport, StallVerdict
from smtpraft.cluster.network.transport import Transport
from smtpraft.cluster.replication.link_test import LinkTest
from smtpraft.cluster.upkeep.vitals import PAUSE_S, Vitals
from smtpraft.consensus import RawNode, Role
from smtpraft.consensus.config import ELECTION_RAFT
from smtpraft.types import NodeId

log = logging.getLogger(__name__)

STEP_S: Final = 0.15  # between two reports or verdicts: every other sweep
OVERDUE_S: Final = 0.5  # an entry or proposal that waits this long starts a test of the links
PAD_AFTER_S: Final = 0.4
TEST_S: Final = 2.0  # leaves the padding 1.6 s: a link fails below about 160 kbit/s
CONGESTED_TEST_S: Final = 8.0  # TCP can leave a connection no share of a full link until it times out and is replaced
FRESH_S: Final = 1.5  # an older report or heartbeat response is ignored
SILENT_S: Final = 10.0  # a node that is silent for this long is down, not stalled; several reconnects fit in
STARVED_S_MAX: Final = 5  # such a node accepts more mail than it can deliver, even if it keeps up with the log
UNFIT_S: Final = 60.0
UNFIT_S_MAX: Final = 3600.0

_WELL: Final = ProgressReport()
_PADDING: Final = (bytes(progress.PADDING_BYTES),)


def are_half_well(reports: Collection[ProgressReport]) -> bool:
    """True if at least half of these nodes have no pauses. One would not do: on a crowded host, one is often lucky.

    Stalled nodes are left out: they have no pauses because they have no work.
    """
    working = [report for report in reports if not progress.is_stall(report.cause)]
    return 2 * sum(not report.is_slow for report in working) >= len(working) > 0


class _Lag:
    """Measures how long a node takes to reach an index that the leader had."""

    def __init__(self) -> None:
        self._goal = 0
        self._since = inf
        self._took_s = 0.0
        self.seconds = 0.0

    def observe(self, now: float, reached: int, wanted: int) -> None:
        if reached >= wanted:
            self._goal, self._since, self._took_s = 0, inf, 0.0
        elif reached >= self._goal:
            self._goal, self._since, self._took_s = wanted, now, max(0.0, now - self._since)
        self.seconds = max(self._took_s, now - self._since)


class _Member:
    """What the leader has seen of one member in this term."""

    def __init__(self) -> None:
        self.report = _WELL
        self.reported_at = -inf
        self.applied_index = 0
        self.storing = _Lag()
        self.applying = _Lag()
        self.is_link_bad = False


class Stalls:
    """One node's part in finding stalls: reporting as a follower, and judging as the leader."""

    def __init__(
        self,
        options: NodeOptions,
        core: RawNode,
        heartbeats: Heartbeats,
        proposals: Proposals,
        transport: Transport,
        vitals: Vitals,
    ) -> None:
        self._me = options.node_id
        self._core = core
        self._heartbeats = heartbeats
        self._proposals = proposals
        self._transport = transport
        self._may_resign = options.election == ELECTION_RAFT
        self._late_s = options.contact_window_s
        self._slow_ping_s = options.election_timeout_ms / 1000 / TIMEOUT_ROUND_TRIPS
        self._limit_s = vitals.limit_s
        self._test_s = max(TEST_S, 4 * self._late_s)
        self._vitals = vitals
        self._causes: dict[NodeId, Cause] = {}
        self._term = 0
        self._members: dict[NodeId, _Member] = {}
        self._tests: dict[NodeId, LinkTest] = {}
        self._timed_out: set[NodeId] = set()
        self._tested_at = self._next_test_at = self._stepped_at = self._resign_at = self._unfit_until = -inf
        self._well_at = 0.0  # when this node last was no leader with a verdict on itself
        self._excused_until = 0.0  # earlier starvation is not counted: a leader may recover by handing over
        self._unfit_s = UNFIT_S
        self._is_asked = False  # a report has arrived; the answer corrects a follower that has missed a verdict
        self._reported = _WELL
        self.is_stalled = False
        """True if this node is stalled."""
        self.blocks_commits = False
        """True if this node is stalled, or its leader cannot commit."""

    @property
    def is_quiet(self) -> bool:
        """True if there is nothing to report or to judge, so that the node may rest."""
        return not (self._causes or self._tests or self._is_asked) and self._reported is _WELL

    def causes(self) -> dict[NodeId, str]:
        """Return the cause for each node that does not do its work, as far as this node knows.

        This node is included if it has been stuck for long, even if no other node does better.
        """
        causes = {node: cause.value for node, cause in self._causes.items()}
        if self._vitals.stuck is not None and self._vitals.stuck_s >= 2 * self._limit_s:
            causes[self._me] = self._vitals.stuck.value
        return causes

    def timed_out(self, peer: NodeId) -> None:
        """Test the link to `peer` when it is back: a lost large packet ends a connection, even an idle cluster's."""
        if self._core.role is Role.LEADER:
            self._timed_out.add(peer)

    def receive(self, peer: NodeId, kind: int, head: bytes, now: float) -> None:
        """Process one of `PROGRESS_FRAMES`.

        Raises:
            CorruptFrame: the frame cannot be decoded.
        """
        core = self._core
        self._follow_term()
        if kind == progress.FRAME_REPORT and (member := self._members.get(peer)) is not None:
            member.report = report = progress.decode(ProgressReport, head)
            # An earlier leader's verdict on a link stands until a test passes.
            member.is_link_bad |= member.reported_at == -inf and report.cause is Cause.LINK
            member.reported_at = now
            self._is_asked = True
            if (test := self._tests.get(peer)) is not None:
                test.outward.count(report.received_bytes)
        elif kind == progress.FRAME_VERDICT:
            verdict = progress.decode(StallVerdict, head)
            if (peer, verdict.term) == (core.leader_id, core.term):
                # This leader must first learn of an earlier leader's verdict on this node.
                is_unheard = self._me in self._causes and not verdict.has_report
                self._take(verdict.causes | ({self._me: self._causes[self._me]} if is_unheard else {}))
                if verdict.wants_report:
                    self._report(now, is_asked=True)
                if verdict.wants_padding:
                    self._pad(peer)

    def sweep(self, now: float) -> None:
        """Report or judge, if that is due. Call this several times a second, after `Vitals.observe`."""
        if now - self._stepped_at < STEP_S:
            return
        if now - self._stepped_at > PAUSE_S:
            self._tests.clear()  # this node was paused, and has not read what arrived meanwhile
        self._stepped_at = now
        self._follow_term()
        if self._core.role is Role.LEADER:
            self._lead(now)
        else:
            self._well_at = now
            self._report(now, is_asked=False)

    def _follow_term(self) -> None:
        """Forget what belongs to an earlier leader, except for its verdict on this node."""
        core = self._core
        if core.term != self._term or (self._members and core.role is not Role.LEADER):
            self._term, self._is_asked = core.term, False
            self._members, self._tests, self._timed_out = {}, {}, set()
            self._heartbeats.unfit = frozenset()
            self._take({node: cause for node, cause in self._causes.items() if node == self._me})

    def _take(self, causes: dict[NodeId, Cause]) -> None:
        if not causes and not self._causes:
            return
        for node, cause in causes.items():
            if cause is not self._causes.get(node):
                log.warning("node does not do its work node=%s cause=%s", node, cause.value)
        if self._me in self._causes and self._me not in causes:
            log.info("node does its work again node=%s", self._me)
        self._causes = causes
        stalled = frozenset(node for node, cause in causes.items() if progress.is_stall(cause))
        self.is_stalled = self._me in stalled
        self.blocks_commits = self.is_stalled or causes.get(self._core.leader_id) is Cause.LINK
        self._heartbeats.stalled = stalled
        self._proposals.is_stalled = self.is_stalled

    def _own_report(self, now: float) -> ProgressReport:
        vitals = self._vitals
        is_waiting = now - self._proposals.first_began >= OVERDUE_S
        cause = self._causes.get(self._me)
        starved_s = vitals.starved_s_since(self._excused_until)
        return ProgressReport(vitals.stuck, vitals.is_slow, starved_s, is_waiting, now < self._unfit_until, cause)

    def _pad(self, peer: NodeId) -> None:
        if not self._transport.backlog_bytes(peer):
            self._transport.send(peer, progress.FRAME_PADDING, b"", _PADDING)

    def _reads_frames(self, peer: NodeId) -> bool:
        who = self._transport.who(peer) if peer else None
        return who is not None and who.version >= progress.VERSION_MIN

    # ---- as a follower ----------------------------------------------------------------------------------------------

    def _report(self, now: float, *, is_asked: bool) -> None:
        """Send a report, unless all is well and was so in the last report."""
        report, leader = self._own_report(now), self._core.leader_id
        if report == _WELL and self._reported is _WELL and not (is_asked or self._causes):
            return
        self._reported = _WELL if report == _WELL else report
        if self._reads_frames(leader):
            report = replace(report, received_bytes=self._transport.bulk_bytes(leader))
            self._transport.send_control(leader, progress.encode(report))
        elif leader and self._transport.connected(leader):
            self._take({})  # a leader of an older release would never lift a verdict

    # ---- as the leader ----------------------------------------------------------------------------------------------

    def _lead(self, now: float) -> None:
        # A leader that is still here after `STARVED_S_MAX` has failed to hand over, and is judged like a follower.
        if now - self._well_at < STARVED_S_MAX or self._vitals.starved_s <= STARVED_S_MAX:
            self._excused_until = now
        present = self._observe(now)
        self._test_links(now, present)
        causes = self._judge(present)
        is_due = bool(causes or self._causes or self._tests) or self._is_asked
        self._take(causes)
        self._heartbeats.unfit = frozenset(
            node for node, member in self._members.items() if node in causes or member.report.gave_up
        )
        if is_due:
            self._send_verdicts(now)
        if self._me not in causes:
            self._well_at = now
        elif self._may_resign and now >= self._resign_at:
            self._resign(now, causes[self._me], present)

    def _observe(self, now: float) -> dict[NodeId, _Member]:
        """Update `_members`, and return those that answer heartbeats, with this node."""
        core, beats = self._core, self._heartbeats
        members, present = {}, {}
        for row in core.members():
            node = row.id
            member = members[node] = self._members.get(node) or _Member()
            if node == self._me:
                member.is_link_bad |= not self._members and self._causes.get(node) is Cause.LINK
                member.report, member.applied_index = self._own_report(now), core.applied_index
            elif (silent_s := now - beats.contact_at(node) - beats.round_trip_s.get(node, 0.0)) > FRESH_S:
                member.is_link_bad &= silent_s < SILENT_S
                member.storing = _Lag()
                continue
            else:
                member.applied_index = beats.applied.get(node, 0)
                if now - member.reported_at > FRESH_S:
                    member.report = _WELL
            member.storing.observe(now, row.match_index, core.log.last_index)
            member.applying.observe(now, member.applied_index, core.commit_index)
            present[node] = member
        self._members = members
        return present

    def _test_links(self, now: float, present: Mapping[NodeId, _Member]) -> None:
        """Begin a test of all links if something waits, or evaluate the test that is running."""
        if not self._tests:
            if now >= self._next_test_at and any(self._is_suspect(node, member) for node, member in present.items()):
                self._tests = {node: LinkTest() for node in present if node != self._me and self._reads_frames(node)}
                self._tested_at = now
                if not self._tests:
                    present[self._me].is_link_bad = False
            return
        for node, test in self._tests.items():
            test.inward.count(self._transport.bulk_bytes(node))
        failed = {node for node, test in self._tests.items() if not test.passed}
        passed, age_s = self._tests.keys() - failed, now - self._tested_at
        if failed and age_s < self._test_s:
            return
        is_new = any(not present[node].is_link_bad for node in failed & present.keys())
        if is_new and age_s < CONGESTED_TEST_S and self._is_congested(passed):
            for node in present.keys() & {self._me, *passed}:
                present[node].is_link_bad = False
            return
        # Tests without a break would fill a narrow link with their padding.
        self._next_test_at = self._tested_at + self._test_s
        suspects = {node for node, member in present.items() if self._is_suspect(node, member)}
        if not failed or self._is_majority({self._me, *passed}):
            present[self._me].is_link_bad = False
            for node in self._tests.keys() & present.keys():
                present[node].is_link_bad = node in failed and node in suspects
            # A lost large packet can hold up heartbeats, too. A node that has shaken hands again since is not down.
            for node in failed & self._timed_out & self._members.keys():
                self._members[node].is_link_bad |= self._transport.connected(node)
        elif suspects and not self._is_majority(present.keys() - failed):  # even if all untested links are good
            for node, member in present.items():
                # A node that has failed as the leader stays stalled, so that one which has not is elected.
                member.is_link_bad = node == self._me or (member.is_link_bad and member.report.gave_up)
        self._timed_out -= passed  # a test that ends between two connections has decided nothing
        self._tests = {}

    def _is_congested(self, passed: Collection[NodeId]) -> bool:
        """True if the good links make a majority, but all have slow pings. This node's own link may then be full."""
        traffic = self._transport.traffic()
        are_slow = all((median_s(traffic.get(node)) or 0.0) > self._slow_ping_s for node in passed)
        return bool(passed) and are_slow and self._is_majority({self._me, *passed})

    def _is_suspect(self, node: NodeId, member: _Member) -> bool:
        """True if something waits for the link of `node`, or the link has failed before."""
        if node == self._me or member.is_link_bad or not self._reads_frames(node):
            return member.is_link_bad
        is_late = member.storing.seconds >= OVERDUE_S or self._heartbeats.round_trip_s.get(node, 0.0) > self._late_s
        return is_late or member.report.is_waiting or node in self._timed_out

    def _judge(self, present: Mapping[NodeId, _Member]) -> dict[NodeId, Cause]:
        causes = {}
        for node, member in self._members.items():
            if node in present:
                cause = self._cause(node, member, present.values())
            else:
                cause = self._causes.get(node, Cause.LINK) if member.is_link_bad else None
            if cause is not None:
                causes[node] = cause
        return causes

    def _cause(self, node: NodeId, member: _Member, present: Collection[_Member]) -> Cause | None:
        report, before = member.report, self._causes.get(node)
        is_overtaken = any(other.applied_index > member.applied_index and not other.report.is_slow for other in present)
        if report.stuck is not None and is_overtaken:
            return report.stuck
        others = [other.report for other in present if other is not member and not other.is_link_bad]
        is_starved = report.starved_s > 0 and are_half_well(others)
        is_behind = member.is_link_bad or member.applying.seconds >= self._limit_s
        if is_starved and (is_behind or before is Cause.CPU or report.starved_s >= STARVED_S_MAX):
            return Cause.CPU
        if member.is_link_bad:
            return Cause.LINK
        if progress.is_stall(before) and is_overtaken and member.applying.seconds >= self._limit_s / 2:
            return before  # it has not caught up yet
        return Cause.STARVED if is_starved else None

    def _send_verdicts(self, now: float) -> None:
        self._is_asked = False
        pads = now - self._tested_at >= PAD_AFTER_S
        for node, member in self._members.items():
            if node == self._me or not self._reads_frames(node):
                continue
            test = self._tests.get(node)
            wants_padding = test is not None and pads and test.inward.take_padding(now, self._test_s)
            wants_report = test is not None and not test.passed
            verdict = StallVerdict(self._term, self._causes, member.reported_at > -inf, wants_report, wants_padding)
            self._transport.send_control(node, progress.encode(verdict))
            if test is not None and pads and test.outward.take_padding(now, self._test_s):
                self._pad(node)

    def _resign(self, now: float, cause: Cause, present: Mapping[NodeId, _Member]) -> None:
        """Give up leading, if another voter may do better."""
        core = self._core
        beats = self._heartbeats
        able = [node for node in core.conf_state.voters if node in present and node not in beats.short_of_room]
        fit = [node for node in able if node not in beats.unfit]
        is_urgent = self.is_stalled or self._vitals.starved_s >= STARVED_S_MAX
        if not is_urgent and any(row.id in present and row.match_index < core.log.prev_index for row in core.members()):
            return  # making that member's snapshot may be the cause, and the next leader would begin it again
        if cause is Cause.LINK:
            # The links between the others may have been repaired, which this node cannot see.
            is_due = fit or now - self._well_at >= UNFIT_S
            if not is_due or not self._is_majority(present.keys() - {self._me}):
                return
        elif not fit:
            fit = [node for node in able if node not in self._causes and is_urgent]
            if not fit:
                return
        self._resign_at = now + 2 * self._late_s  # proposals wait during a transfer, and it may fail
        if now >= self._unfit_until:
            is_relapse = now - self._unfit_until < UNFIT_S_MAX
            self._unfit_s = min(2 * self._unfit_s, UNFIT_S_MAX) if is_relapse else UNFIT_S
            log.warning("giving up leadership cause=%s unfit_s=%d", cause.value, self._unfit_s)
        self._unfit_until = now + self._unfit_s
        if cause is Cause.LINK:
            core.step_down()
        else:
            core.transfer_leader(
                max(fit, key=lambda node: (not present[node].report.is_slow, present[node].applied_index))
            )

    def _is_majority(self, nodes: Collection[NodeId]) -> bool:
        state = self._core.conf_state
        return all(
            2 * sum(node in nodes for node in voters) > len(voters)
            for voters in (state.voters, state.voters_outgoing)
            if voters
        )
