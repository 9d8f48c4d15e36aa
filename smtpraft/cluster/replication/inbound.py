"""Dispatch of frames from peers: to the consensus core, or to membership, snapshots or proposal batching."""

from __future__ import annotations

from collections.abc import Callable

from smtpraft import fastlog
from smtpraft.cluster.commands.forwarding import Proposing
from smtpraft.cluster.membership.membership import OwnMembership
from smtpraft.cluster.network.heartbeats import Heartbeats
from smtpraft.cluster.network.outbound import Outbound
from smtpraft.cluster.network.wire import FRAME_APP, FRAME_DRIVER_FIRST, decode_message
from smtpraft.cluster.replication.rounds import Round
from smtpraft.cluster.snapshot.format import SNAPSHOT_FRAMES
from smtpraft.cluster.snapshot.snapshots import Snapshots
from smtpraft.consensus.messages import Message, MessageType, Role
from smtpraft.consensus.rawnode import RawNode
from smtpraft.types import NodeId

APP, PROP, READ_INDEX = MessageType.APP, MessageType.PROP, MessageType.READ_INDEX


class Inbound:
    """Dispatches one node's incoming frames. `step` passes a message to the core; `clock` is the driver's clock."""

    def __init__(
        self,
        core: RawNode,
        membership: OwnMembership,
        heartbeats: Heartbeats,
        snapshots: Snapshots,
        proposing: Proposing,
        outbound: Outbound,
        *,
        step: Callable[[Message], None],
        clock: Callable[[], float],
    ) -> None:
        self._core = core
        self._membership = membership
        self._admission = membership.admission
        self._heartbeats = heartbeats
        self._snapshots = snapshots
        self._proposing = proposing
        self._outbound = outbound
        self._step = step
        self._clock = clock
        self.round: Round | None = None
        """The compiled fast path, if available. It gets each frame first."""

    def receive(self, peer: NodeId, frames: list[tuple[int, bytes, bytes]]) -> None:
        """Process all frames of one socket read from `peer`, in order. Each is (type, head, tail).

        Raises:
            CorruptFrame, CorruptEntry: the data is invalid.
        """
        core, heartbeats, step = self._core, self._heartbeats, self._step
        for kind, head, tail in frames:
            is_for_core = kind < FRAME_DRIVER_FIRST and self._admission.taking_part
            if not (is_for_core or self._membership.receive(peer, kind, head)):
                continue  # not a Raft message, or this node is not a member yet and must not vote or respond
            if self.round is not None and self.round.take(peer, kind, head, tail):
                if kind == FRAME_APP and core.leader_id == peer:
                    heartbeats.leader_heard(peer, self._clock())
            elif kind == fastlog.FRAME_HEARTBEAT:
                message, accepted = heartbeats.decode(peer, head)
                step(message)
                if core.leader_id == peer and core.term == message.term:
                    accepted(self._clock())
            elif kind == fastlog.FRAME_HEARTBEAT_RESPONSE:
                term = core.term if core.role is Role.LEADER else 0
                step(heartbeats.decode_response(peer, head, term, self._clock()))
            elif kind in SNAPSHOT_FRAMES:
                self._snapshots.received(peer, kind, head, tail)
            else:
                message = decode_message(kind, head, tail, sender=peer, to=core.id)
                if message.type is PROP:
                    self._proposing.forwarded(peer, message.payloads)
                    continue
                if message.type is READ_INDEX:
                    self._outbound.hurry(peer, max(core.commit_index, core.synced_index))
                step(message)
                if message.type is APP and core.leader_id == peer:
                    heartbeats.leader_heard(peer, self._clock())
