"""The way of proposals to the leader: what gathered in one turn, of this node and of those that forward, is a batch.

Where a majority is at one site, a leader has one batch under way at a time. What comes meanwhile would wait for the
disks anyway. It gathers here instead, and costs all nodes one write and one frame, which also tells of the commit:

    proposals   A   B  C  D        E
    log         |append A, commit|append BCD, commit|append E, commit|

A leader that cannot take proposals now (it hands over, or too much is uncommitted) keeps what it was given, within
bounds, and takes nothing more of its own. What a follower forwards to a node that leads no longer, or beyond these
bounds, is dropped; its sender notices and repeats it (`proposals.py`). Loop thread only.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Final

from smtpraft.cluster.clock import passed_s
from smtpraft.cluster.commands.proposals import Proposals
from smtpraft.cluster.heartbeats import Heartbeats
from smtpraft.cluster.network.outbound import Outbound
from smtpraft.consensus.messages import MessageType, ProposalDropped, Role, new_message
from smtpraft.consensus.rawnode import RawNode
from smtpraft.fastlog import ENTRY_NORMAL
from smtpraft.types import NO_NODE, NodeId

log = logging.getLogger("smtpraft.cluster.proposing")

LEADER, PROP = Role.LEADER, MessageType.PROP

GATHER_S: Final = 0.01  # a commit that takes longer is not waited for; give or take a tick
GATHER_BYTES_MAX: Final = 1024 * 1024  # of what others forward: so much is a batch of its own
HELD_BYTES_MAX: Final = 16 * 1024 * 1024  # of what others forward while this leader cannot take it; more is dropped


class Proposing:
    """Hands proposals on. `contact_window_s` is how old a majority's last word to this leader may be, `clock` has the
    same time as whoever wants turns (seconds)."""

    def __init__(
        self,
        core: RawNode,
        proposals: Proposals,
        heartbeats: Heartbeats,
        outbound: Outbound,
        connected: Callable[[NodeId], bool],
        contact_window_s: float,
        *,
        clock: Callable[[], float] = passed_s,
    ) -> None:
        self._core = core
        self._proposals = proposals
        self._heartbeats = heartbeats
        self._outbound = outbound
        self._connected = connected
        self._clock = clock
        self._contact_window_s = contact_window_s
        self._forwarded: list[bytes] = []
        self._held_bytes = 0
        self._gather_until = 0.0  # 0: nothing is kept back
        self.has_more = False
        """The last turn left proposals of this node for the next: each takes one batch, and heartbeats come between."""
        self._refused = False  # the core did not take what is in `_forwarded`, some of it perhaps this node's own
        self._senders: dict[NodeId, None] = {}  # in the order in which they sent, for one seed to be one history

    @property
    def has_forwarded(self) -> bool:
        """True if a follower has forwarded proposals since the last turn."""
        return bool(self._forwarded)

    @property
    def has_some(self) -> bool:
        """True if a turn may have proposals, of this node or of others."""
        return bool(self._forwarded) or self._proposals.has_some

    def gathers(self) -> bool:
        """True if this leader keeps proposals back now, until its last batch is committed."""
        core = self._core
        if not self._gather_until or core.role is not LEADER or core.commit_index == core.log.last_index:
            return False
        return self._held_bytes < GATHER_BYTES_MAX and self._clock() < self._gather_until

    def has_gathered(self) -> bool:
        """True, once for each batch, if proposals were kept back and need not wait any more."""
        if not self._gather_until or self.gathers():
            return False
        self._gather_until = 0.0
        return self.has_some

    def forwarded(self, sender: NodeId, payloads: Sequence[tuple[int, bytes]]) -> None:
        """A follower wants these proposed, in this order."""
        if self._held_bytes > HELD_BYTES_MAX:
            log.debug("dropped proposals=%d sender=%s reason='too many wait'", len(payloads), sender)
            return
        commands = [payload for _, payload in payloads]
        self._forwarded += commands
        self._held_bytes += sum(map(len, commands))
        self._senders[sender] = None

    def turn(self, leader_since: float) -> None:
        """Hand what gathered to the leader, be it this node, leading since `leader_since` (seconds, monotonic)."""
        self.has_more = False
        if not self._forwarded and not self._proposals.has_some:
            return
        if self._core.role is not LEADER:
            self._follow()
        elif self._core.hands_over or self.gathers() or not self._lead(leader_since):
            return  # keep them for a later turn; in a hand-over the core would drop them
        self._refused = False
        self._forwarded = []
        self._held_bytes = 0
        self._senders.clear()

    def _lead(self, leader_since: float) -> bool:
        """Propose what waits; return False if the core does not take it now."""
        core = self._core
        now = self._clock()
        # Out of touch with a majority, hold what is ours back: what was never appended can be refused for certain.
        fresh = now - max(self._heartbeats.quorum_contact_at(now), leader_since) <= self._contact_window_s
        if fresh and not self._refused:
            self._forwarded += self._proposals.take(now, core.term, bool(self._forwarded))
            self.has_more = self._proposals.has_more
        if self._forwarded:
            try:
                core.propose(self._forwarded)
            except ProposalDropped as error:
                if not self._refused:
                    log.debug("waiting proposals=%d reason=%s", len(self._forwarded), error)
                self._refused = True
                return False
            self._gather_until = now + GATHER_S if self._heartbeats.majority_is_near and not self.has_more else 0.0
        for node in self._senders:
            self._outbound.hurry(node, core.log.last_index)
            if node not in self._heartbeats.near and self._outbound.knows_synced(node):
                core.await_commit(node)
        return True

    def _follow(self) -> None:
        core, leader = self._core, self._core.leader_id
        now = self._clock()
        if leader == NO_NODE or not self._proposals.has_work(now) or not self._connected(leader):
            return
        if self._outbound.has_room(leader) and (payloads := self._proposals.take(now)):
            message = new_message(PROP, leader, core.id, 0)
            message.payloads = tuple([(ENTRY_NORMAL, payload) for payload in payloads])
            self._outbound.send(message)
            self.has_more = self._proposals.has_more
