"""Lets bulk data take the place of the heartbeats that it pushes off a full link.

A full link drops packets. All heartbeats and responses behind a lost one then wait until TCP has sent it again, which
can take several election timeouts. Entries prove contact too, but one frame of them can take seconds on such a link.

So while heartbeats are overdue, part of a frame counts: the core gets a duplicate of an earlier heartbeat or response,
as a network may deliver one. That only postpones an election or a step-down. The time of the last contact, on which
leases and reads depend, stays as it is. Event loop thread only; times are monotonic seconds.

The postponement ends four election timeouts after the last contact on a follower, and slightly later on a leader.
"""

from collections.abc import Callable
from typing import Final

from smtpraft.cluster.base.settings import NodeOptions
from smtpraft.cluster.network.heartbeats import Heartbeats
from smtpraft.consensus import RawNode, Role
from smtpraft.consensus.messages import Message, MessageType
from smtpraft.types import NodeId

BYTES_MIN: Final = 1024  # more than pings, and less than one full packet
TIMEOUTS_MAX: Final = 4  # the buffers of a leader that is frozen or has stepped down may drain for much longer


class LostHeartbeats:
    """Finds the peers whose heartbeats or responses are overdue although their bulk data still arrives."""

    def __init__(
        self, options: NodeOptions, core: RawNode, heartbeats: Heartbeats, bulk_bytes: Callable[[NodeId], int]
    ) -> None:
        self._core = core
        self._heartbeats = heartbeats
        self._bulk_bytes = bulk_bytes
        self._timeout_s = options.election_timeout_ms / 1000
        self._interval_s = options.heartbeat_interval_ms / 1000
        self._counted_bytes: dict[NodeId, int] = {}
        self._counted_since = self._next_at = 0.0

    def duplicates(self, now: float, silence_s: float) -> list[Message]:
        """Return the messages to pass to the core. Call this on each tick, with `Contact.silence_s`."""
        # Overdue is half of what the core waits at least: one timeout on a follower, and two on a leader.
        if silence_s < self._timeout_s / 2:
            return []
        core, beats = self._core, self._heartbeats
        leads = core.role is Role.LEADER
        if now < self._next_at or (leads and silence_s < self._timeout_s) or silence_s > TIMEOUTS_MAX * self._timeout_s:
            return []
        if self._counted_since < now - silence_s:  # data from before this silence must not delay a failover
            self._counted_bytes, self._counted_since = {}, now
        if leads:
            kind, peers = MessageType.HEARTBEAT_RESP, [row.id for row in core.members() if beats.contact_at(row.id)]
        else:
            # The response echoes the time in the last real heartbeat, so there must be one of this term.
            kind, peers = MessageType.HEARTBEAT, [core.leader_id] if beats.accepted_term == core.term else []
        messages = []
        for peer in peers:
            total_bytes = self._bulk_bytes(peer)
            if total_bytes - self._counted_bytes.setdefault(peer, total_bytes) >= BYTES_MIN:
                self._counted_bytes[peer], self._next_at = total_bytes, now + self._interval_s
                messages.append(Message(kind, to=core.id, sender=peer, term=core.term))
        return messages
