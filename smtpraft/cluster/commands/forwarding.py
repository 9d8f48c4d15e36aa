"""Batches proposals for the leader: local and forwarded proposals from one driver turn become one batch.

If a majority is at one site, the leader keeps only one batch in flight. Proposals that arrive meanwhile would wait for
the disks anyway. They collect here instead, and then cost each node one write and one frame, which also carries the
previous commit:

    proposals   A   B  C  D        E
    log         |append A, commit|append BCD, commit|append E, commit|

A leader that cannot accept proposals now (during a leadership transfer, or with too much uncommitted) holds those that
it has, up to a limit, and takes no more of its own. Forwarded proposals are dropped if they exceed the limit or the
node is no longer the leader. Their sender detects that and resends them (`proposals.py`). Event loop thread only.
"""

import logging
from collections.abc import Callable, Sequence
from typing import Final

from smtpraft.cluster.base.clock import passed_s
from smtpraft.cluster.commands.proposals import Proposals
from smtpraft.cluster.network.heartbeats import Heartbeats
from smtpraft.cluster.network.outbound import Outbound
from smtpraft.consensus.messages import MessageType, ProposalDropped, Role, new_message
from smtpraft.consensus.rawnode import RawNode
from smtpraft.fastlog import ENTRY_NORMAL
from smtpraft.types import NO_NODE, NodeId

log = logging.getLogger("smtpraft.cluster.proposing")

LEADER, PROP = Role.LEADER, MessageType.PROP

GATHER_S: Final = 0.01  # longest wait for the previous batch to commit, give or take a tick
GATHER_BYTES_MAX: Final = 1024 * 1024  # this many forwarded bytes are proposed without waiting
HELD_BYTES_MAX: Final = 16 * 1024 * 1024  # limit on the forwarded bytes held; further proposals are dropped


class ProposalBatcher:
    """Passes proposals to the local core if this node leads, and otherwise forwards them to the leader.

    A leader holds back its own proposals if its last contact with a majority is older than `contact_window_s`. `clock`
    returns seconds, and must be the driver's clock.
    """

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
        self._gather_until = 0.0  # 0: not collecting
        self.has_more = False
        """True if the last turn left local proposals behind. One batch per turn leaves time for heartbeats."""
        self._refused = False  # the core rejected `_forwarded`, which may now include local proposals
        self._senders: dict[NodeId, None] = {}  # an ordered set, so that simulations are deterministic

    @property
    def has_forwarded(self) -> bool:
        """True if a follower has forwarded proposals since the last turn."""
        return bool(self._forwarded)

    @property
    def has_some(self) -> bool:
        """True if local or forwarded proposals may be waiting for a turn."""
        return bool(self._forwarded) or self._proposals.has_some

    def gathers(self) -> bool:
        """True if this leader is holding proposals back until its previous batch commits."""
        core = self._core
        if not self._gather_until or core.role is not LEADER or core.commit_index == core.log.last_index:
            return False
        return self._held_bytes < GATHER_BYTES_MAX and self._clock() < self._gather_until

    def has_gathered(self) -> bool:
        """True, once per batch, if proposals were held back and may be proposed now."""
        if not self._gather_until or self.gathers():
            return False
        self._gather_until = 0.0
        return self.has_some

    def forwarded(self, sender: NodeId, payloads: Sequence[tuple[int, bytes]]) -> None:
        """Queue the proposals that a follower forwarded, keeping their order.

        A membership change is dropped, because this leader has not checked it.
        """
        if self._held_bytes > HELD_BYTES_MAX:
            log.debug("dropped proposals=%d sender=%s reason='too many wait'", len(payloads), sender)
            return
        commands = [payload for kind, payload in payloads if kind == ENTRY_NORMAL]
        self._forwarded += commands
        self._held_bytes += sum(map(len, commands))
        self._senders[sender] = None

    def turn(self, leader_since: float) -> None:
        """Propose or forward the waiting proposals. `leader_since` is when this node became leader, if it leads."""
        self.has_more = False
        if not self._forwarded and not self._proposals.has_some:
            return
        if self._core.role is not LEADER:
            self._follow()
        elif self._core.transfer_in_progress or self.gathers() or not self._lead(leader_since):
            return  # keep them for a later turn; during a leadership transfer the core would drop them
        self._refused = False
        self._forwarded = []
        self._held_bytes = 0
        self._senders.clear()

    def _lead(self, leader_since: float) -> bool:
        """Propose the waiting payloads as leader; return False if the core rejects them for now."""
        core = self._core
        now = self._clock()
        # Without recent quorum contact, hold our own proposals back: if never appended, they can fail definitely.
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
            if node not in self._heartbeats.near:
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
