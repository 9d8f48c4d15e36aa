"""The settings of the core. All times are ticks; the driver decides how long a tick is."""

from dataclasses import dataclass
from typing import Final

from smtpraft.types import NodeId

ELECTION_RAFT: Final = "raft"
ELECTION_LOWEST_ID: Final = "lowest-id"
MIB: Final = 1024 * 1024


@dataclass(frozen=True, slots=True)
class Config:
    """The fixed settings of one Raft node. A byte limit of 0 means no limit."""

    id: NodeId
    election_ticks: int = 15
    """A follower campaigns after one to two times this many ticks without a message from its leader."""
    heartbeat_ticks: int = 5
    priority: int = 100
    """This node's election priority, 0 to 100.

    The election timeout grows by (100 - priority) percent of `election_ticks`. With priority 0 the node campaigns only
    on a leadership transfer, or after it has rejected a candidate whose log is behind its own. Priority is only a
    preference: the node with the more up-to-date log still wins.
    """
    max_append_bytes: int = MIB
    """Limit on the entries in one APP message. A single entry is sent even if it is larger."""
    max_inflight_messages: int = 256
    max_inflight_bytes: int = 16 * MIB
    """Limit on the entries sent to one follower and not yet acknowledged."""
    max_uncommitted_bytes: int = 128 * MIB
    """Limit on the payload of the leader's unapplied proposals. A proposal that would exceed it is dropped."""
    max_apply_bytes: int = 0
    """Limit on the entries passed to the state machine and not yet reported as applied."""
    pre_vote: bool = True
    check_quorum: bool = True
    lease_reads: bool = False
    """Serve reads from the leader's lease, without a heartbeat round (thesis §6.4.1). Must be equal on all nodes.

    A node promises not to vote for `election_ticks` after it answers a heartbeat and after it starts, even if it sees a
    higher term. `RawNode.lease_held` reports whether the promises of a majority are still valid. Clocks are not
    synchronised, only assumed to run at about the same rate, so the driver must leave a margin.
    """
    async_storage: bool = True
    step_down_on_removal: bool = True
    disable_conf_change_validation: bool = False
    election: str = ELECTION_RAFT
    as_reference: bool = False
    """Send exactly the messages that the reference implementation sends. Used by the scenario files.

    Without this setting, seven things differ from the reference:

    - A candidate does not become leader before its own vote is on disk, even if the other votes suffice. Otherwise it
      could crash, win the same term again with another log, and create two entries with the same index and term.
    - Vote responses carry the commit index. Otherwise a membership change can be stuck for ever: the candidate does not
      know that its change is committed, and the nodes that do know, and have the longer log, may not lead.
    - Messages to one peer in one output are merged: consecutive appends, and acknowledgements that cover earlier ones.
    - An append that only advances the commit index gets no response.
    - Lease reads check an actual lease. The reference trusts any leader, even one that was paused or has just
      transferred leadership.
    - If the requests of two pre-candidates cross, one withdraws. Otherwise both win the pre-vote and split the vote.
    - The election timeout grows after failed elections. Otherwise they may never end on slow disks.
    """
    doublings_max: int = 4
    """How often the election timeout may double after terms in which nobody was elected."""

    @property
    def priority_ticks(self) -> int:
        """The ticks that this node's priority adds to its election timeout."""
        return self.election_ticks * (100 - self.priority) // 100

    def __post_init__(self) -> None:
        """Validate the settings.

        Raises:
            ValueError: a setting is invalid; the message names it.
        """
        if not self.id:
            raise ValueError("id must not be empty")
        if self.heartbeat_ticks < 1:
            raise ValueError(f"heartbeat_ticks={self.heartbeat_ticks}: must be at least 1")
        if self.election_ticks <= self.heartbeat_ticks:
            raise ValueError(f"election_ticks={self.election_ticks}: must be more than heartbeat_ticks")
        if not 0 <= self.priority <= 100:
            raise ValueError(f"priority={self.priority}: must be 0 to 100")
        if self.max_inflight_messages < 1:
            raise ValueError(f"max_inflight_messages={self.max_inflight_messages}: must be at least 1")
        if self.max_inflight_bytes and self.max_inflight_bytes < self.max_append_bytes:
            raise ValueError(f"max_inflight_bytes={self.max_inflight_bytes}: less than one message may hold")
        if self.lease_reads and not self.check_quorum:
            raise ValueError("lease_reads needs check_quorum: without it a leader's lease never ends")
        if self.lease_reads and self.election != ELECTION_RAFT:
            raise ValueError(f"lease_reads needs election {ELECTION_RAFT!r}: a lease is a promise not to vote")
        if self.election not in {ELECTION_RAFT, ELECTION_LOWEST_ID}:
            raise ValueError(f"election={self.election!r}: must be {ELECTION_RAFT!r} or {ELECTION_LOWEST_ID!r}")
