"""What a node may do by what it has heard lately: hold its lease, answer reads as leader, take proposals, grant leases.

Times are read at the moment of use, never from the event loop's cached time, and count while the machine is suspended:
CLOCK_MONOTONIC stands still then, and a node that wakes would believe in its lease.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from math import inf
from typing import Final

from smtpraft.cluster.clock import passed_s
from smtpraft.cluster.commands import envelope
from smtpraft.cluster.commands.proposals import Proposals
from smtpraft.cluster.heartbeats import Heartbeats
from smtpraft.cluster.settings import NodeOptions
from smtpraft.consensus.messages import Role
from smtpraft.consensus.rawnode import RawNode
from smtpraft.types import NO_NODE, NodeId

log = logging.getLogger(__name__)

HANDED_OVER: Final = "handed over"


class Contact:
    """The judgement of one node's contact with the others. Loop thread only."""

    def __init__(
        self,
        options: NodeOptions,
        core: RawNode,
        heartbeats: Heartbeats,
        proposals: Proposals,
        *,
        clock: Callable[[], float] = passed_s,
    ) -> None:
        self._clock = clock
        self._core = core
        self._heartbeats = heartbeats
        self._proposals = proposals
        self._window_s = options.contact_window_s
        self._fresh_s = options.election_timeout_ms / 1000
        self._read_lease_s = options.read_lease_ms / 1000
        self._silent_s = options.election_timeout_ms_min / 1000
        self._leader_gone_at = -inf
        self._lost_leader, self._lost_term, self._lost_why = NO_NODE, 0, ""
        self.leader_started_index = 0
        """Of the first entry of this node's own leadership."""

    @property
    def up_to_date(self) -> bool:
        """True if this node, as leader, has applied what its predecessors left."""
        return self._core.applied_index >= self.leader_started_index

    def lease_expires_in_s(self, leads: bool) -> float:
        """Return how long this node's lease lasts; 0 if it holds none. `leads`: the driver knows that it leads."""
        session = self._proposals.session
        now = self._clock()
        # As for the others: until it knows what its predecessors left, a leader knows of no session, not of its own
        # either. The end of that one may be committed, even applied on its thread, and its work in others' hands.
        if leads and self._core.role is Role.LEADER and self.up_to_date:
            self._heartbeats.holder.granted_by_quorum(self._heartbeats.quorum_contact_at(now), session)
        return self._heartbeats.holder.remaining_s(now, session)

    def has_quorum(self) -> bool:
        """Return whether a proposal made now would likely commit: there is a leader, and contact is recent."""
        return self._silence_s() <= self._window_s

    def is_fresh(self) -> bool:
        """Return whether a majority, or a leader, was heard within an election timeout. Any thread may ask.

        For work that must be recorded when it is done, and can wait: a false alarm costs it a moment.
        """
        return self._silence_s() <= self._fresh_s

    def _silence_s(self) -> float:
        now = self._clock()
        if self._core.role is Role.LEADER:
            return now - self._heartbeats.quorum_contact_at(now)
        return now - self._heartbeats.leader_contact_at if self._core.leader_id != NO_NODE else inf

    def gone(self, peer: NodeId) -> None:
        """The process of `peer` has ended: if it led, do not wait for its heartbeats."""
        if peer == self._core.leader_id:
            self._leader_gone_at = self._clock()
            self._core.report_gone(peer)

    def lost(self, leader: NodeId, term: int, now: float) -> None:
        """Record that `leader`, who led in `term`, leads no more, and why."""
        self._lost_leader, self._lost_term = leader, term
        self._lost_why = self._why_lost(leader, self._core.term > term, now)
        log.info("leader lost leader=%s term=%d reason=%r", leader, term, self._lost_why)

    def _why_lost(self, leader: NodeId, in_later_term: bool, now: float) -> str:
        if in_later_term and self._core.raft.transferred:
            return HANDED_OVER
        if leader == self._core.id:
            return "was replaced: another node began a later term" if in_later_term else "reached no majority"
        heard_at = self._heartbeats.heard_as_leader_at[leader]
        if self._leader_gone_at >= heard_at:
            return "closed its connections and refuses new ones"
        if now - heard_at >= self._silent_s:
            return f"was silent for {(now - heard_at) * 1000:.0f} ms"
        return "was replaced, although this node still heard it" if in_later_term else "was given up by this node"

    @property
    def leader_lost(self) -> str:
        """Why the leader before the present one, or the last one, leads no more, as this node knows it; "" if none."""
        if self._lost_leader == NO_NODE:
            return ""
        # The request for a vote that names a hand-over may arrive after the loss was recorded.
        handed_over = self._core.raft.transferred and self._core.term == self._lost_term + 1
        return f"{self._lost_leader} {HANDED_OVER if handed_over else self._lost_why}"

    def read_lease_held(self) -> bool:
        """True if a majority has lately promised this leader to vote for nobody else. By the clock of this moment."""
        now = self._clock()
        return now - self._heartbeats.quorum_contact_at(now) < self._read_lease_s

    def judge_leases(self, now: float) -> None:
        """As leader: whose lease has run out is declared down, through the log."""
        beats = self._heartbeats
        if beats.granter is None or not self.up_to_date:
            return
        for node, session in beats.granter.expired(beats.sessions, self._core.id, now):
            live = beats.granter.live(beats.sessions, self._core.id, now)
            self._proposals.propose_down(session, envelope.encode_down(session, live), self._core.term)
            log.debug("lease expired node=%s session=%d", node, session)
