"""Message handlers of followers and candidates: appends, heartbeats, snapshots, and forwarding to the leader."""

from collections.abc import Callable
from struct import Struct
from typing import Final

from smtpraft.consensus.confchange import Membership
from smtpraft.consensus.messages import (
    InvalidMessage,
    LogConflict,
    LogLost,
    Message,
    MessageType,
    ProposalDropped,
    ReadState,
    Role,
    SnapshotMeta,
)
from smtpraft.consensus.raft import SCAN_BYTES, Raft
from smtpraft.fastlog import ENTRY_HEADER_BYTES, ENTRY_NORMAL, CorruptEntry, NotCached, block_range
from smtpraft.types import NO_NODE

APP_RESP = MessageType.APP_RESP
HEARTBEAT_RESP = MessageType.HEARTBEAT_RESP

_index_at = Struct(">Q").unpack_from


# Entries.


def on_append(raft: Raft, message: Message) -> None:
    raft.election_elapsed = 0
    raft.promise()
    raft.leader_id = message.sender
    handle_append(raft, message)


def handle_append(raft: Raft, message: Message) -> None:
    """Store the entries if the preceding entry matches, else reject them with a hint of where it may (Raft §5.3)."""
    raftlog, log = raft.raftlog, raft.log
    prev = message.index
    if prev < raftlog.commit_index:
        # A stale append. Our committed entries already match the leader's.
        _check_committed(raft, message)
        raft.acknowledge(message.sender, raftlog.commit_index)
        return
    if prev > raftlog.last_index or log.term(prev) != message.log_term:
        if prev == raftlog.commit_index:
            _check_committed(raft, message)
        # Hint at the highest index that can match. Later entries are missing, or have a higher term than the leader's
        # entry at `prev`.
        hint, hint_term = log.find_conflict_by_term(min(prev, log.last_index), message.log_term)
        raft.send_after_append(
            Message(APP_RESP, message.sender, index=prev, reject=True, reject_hint=hint, log_term=hint_term)
        )
        return
    last = _store(raft, message) if message.block else prev
    old_commit_index = raftlog.commit_index
    raftlog.commit_to(min(message.commit, last))
    if not message.block and raftlog.commit_index > old_commit_index and not raft.as_reference:
        # The leader only announced a commit. If it also probed, it probes again after the next heartbeat.
        return
    raft.acknowledge(message.sender, last)


def _check_committed(raft: Raft, message: Message) -> None:
    """Check that an append agrees with our committed entries, so that a conflict cannot go unnoticed.

    Raises:
        LogConflict: it does not. Election by votes rules this out (Leader Completeness, Raft §5.4.3).
    """
    log, commit_index = raft.log, raft.raftlog.commit_index
    prev = message.index
    conflict = prev if prev >= log.prev_index and log.term(prev) != message.log_term else 0
    if not conflict and message.block:
        conflict, _ = log.match(message.block)
    if 0 < conflict <= commit_index:
        raise LogConflict(f"entry {conflict} of {message.sender} differs, but is committed here")


def _store(raft: Raft, message: Message) -> int:
    """Append the entries of the block that are new to our log; return the block's last index.

    The log is truncated only at a conflicting entry. A delayed append must not remove entries that a later one
    delivered, because they may be acknowledged already (Raft §5.3).

    Raises:
        CorruptEntry, InvalidMessage: no correct leader sends this block. Nothing has changed.
    """
    block, log = message.block, raft.log
    first = message.index + 1
    if len(block) < ENTRY_HEADER_BYTES or _index_at(block, 16)[0] != first:  # The index field of the first record.
        raise InvalidMessage(f"the entries of {message.sender} do not follow {message.index}")
    raftlog = raft.raftlog
    if first == raftlog.last_index + 1:
        _append_block(raft, block, first)
        if raftlog.last_term > message.term:
            log.truncate(first)
            raftlog.moved()
            raise InvalidMessage(f"entries of a later term than their leader's, {message.term}")
        return raftlog.last_index

    new, last = log.match(block)
    if not new:
        return last
    assert new > raft.raftlog.commit_index
    if block_range(block)[3] > message.term:
        raise InvalidMessage(f"entries of a later term than their leader's, {message.term}")
    raft.leaving(new, log.last_index)
    if not raft.as_reference:
        # Drop pending acknowledgements of the truncated entries: they may never reach the disk. Only the leader of an
        # earlier term was waiting for them.
        raft.after_append = [
            answer for answer in raft.after_append if answer.type is not APP_RESP or answer.reject or answer.index < new
        ]
    _append_block(raft, block, new)
    raft.raftlog.cut(new)
    return last


def _append_block(raft: Raft, block: bytes, first: int) -> None:
    try:
        raft.log.append_block(block, first)
        raft.raftlog.moved()
    except CorruptEntry:
        raise
    except ValueError as error:  # An entry has a lower term than its predecessor.
        raise InvalidMessage(f"entries that do not fit: {error}") from error


def _on_synced(raft: Raft, message: Message) -> None:
    raft.synced_index = max(raft.synced_index, message.index)
    commit_synced(raft)


def commit_synced(raft: Raft) -> None:
    """Commit the entries that are on both the leader's disk and ours, after a SYNCED message.

    SYNCED says that these two disks form a majority. Only an entry of the current term is committed this way (Raft
    §5.4.2). Its term also proves that the entry matches the leader's (§5.3).
    """
    raftlog = raft.raftlog
    if raft.synced_index <= raftlog.commit_index or raft.role is not Role.FOLLOWER:
        return
    index = min(raft.synced_index, raftlog.stable_index)
    if index > raftlog.commit_index and raft.log.term(index) == raft.term:
        raftlog.commit_to(index)


# Heartbeats.


def _on_heartbeat(raft: Raft, message: Message) -> None:
    raft.election_elapsed = 0
    raft.promise()
    raft.leader_id = message.sender
    handle_heartbeat(raft, message)


def handle_heartbeat(raft: Raft, message: Message) -> None:
    """Advance the commit index and answer the heartbeat.

    Raises:
        LogLost: our log lacks entries that we acknowledged to this leader.
    """
    if message.commit > raft.log.last_index:
        raise LogLost(
            f"the leader knows that entry {message.commit} was stored here, and the log ends at {raft.log.last_index}: "
            "the disk has lost what was synced"
        )
    raft.raftlog.commit_to(message.commit)
    raft.messages.append(Message(HEARTBEAT_RESP, message.sender, raft.id, raft.term, context=message.context))


# Snapshots.


def _on_snapshot(raft: Raft, message: Message) -> None:
    raft.election_elapsed = 0
    raft.leader_id = message.sender
    handle_snapshot(raft, message)


def handle_snapshot(raft: Raft, message: Message) -> None:
    """Restore from the snapshot unless our log already covers it, then acknowledge the last matching index."""
    snapshot = message.snapshot
    if snapshot is not None and _restore(raft, snapshot):
        raft.acknowledge(message.sender, raft.log.last_index)
    else:
        raft.acknowledge(message.sender, raft.raftlog.commit_index)


def _restore(raft: Raft, snapshot: SnapshotMeta) -> bool:
    raftlog, log = raft.raftlog, raft.log
    if snapshot.index <= raftlog.commit_index:
        return False
    state = snapshot.conf_state
    if raft.id not in {*state.voters, *state.learners, *state.voters_outgoing}:
        return False
    if snapshot.index <= log.last_index and log.term(snapshot.index) == snapshot.term:
        # We have all these entries, and only did not know that they are committed.
        raftlog.commit_to(snapshot.index)
        return False
    membership = Membership.restore(state)
    if raft.superseded is None:
        raft.superseded = raft.tracker.membership
    raft.leaving(log.first_index, log.last_index)
    raftlog.restore(snapshot)
    raft.tracker.install(membership, membership.tracked, log.last_index)
    return True


# A leader that cannot exist.


def check_new_leader(raft: Raft, message: Message) -> None:
    """Check that the sender of an append, heartbeat or snapshot can be a leader. Call this before changing the term.

    Nobody is elected without a sole voter, and its log has every change of the membership. So if another node leads,
    this node's disk has gone back to the time before the others joined. Both would acknowledge entries, each unaware of
    the other, and following that leader would drop this node's.

    Raises:
        LogConflict: this node is the sole voter.
    """
    if message.term < raft.term or not raft.tracker.is_singleton or raft.id not in raft.tracker.membership.voters:
        return
    if raft.as_reference or raft.stranger or raft.abstains:
        return  # It applies the past of another data directory, or it knows that its log is incomplete.
    follows = message.term == raft.term and raft.role in (Role.FOLLOWER, Role.PRE_CANDIDATE)
    if follows and (raft.vote == message.sender or raft.log.last_term == raft.term):
        return  # A late message of the leader whose entry has left this node as the sole voter.
    if not _may_change_members(raft):
        raise LogConflict(
            f"{message.sender} leads in term {message.term}, but by its own log this node is the only voter: its data "
            "directory has gone back to an earlier state"
        )


def _may_change_members(raft: Raft) -> bool:
    """True unless it is certain that the unapplied entries, committed or not, hold no membership change."""
    log, first = raft.log, max(raft.raftlog.applied_index, raft.log.prev_index) + 1
    while first <= log.last_index:
        end = log.upto_bytes(first, log.last_index, SCAN_BYTES)
        try:
            if any(kind != ENTRY_NORMAL for _, _, _, kind, _ in log.entries(first, end)):
                return True
        except NotCached:
            return True
        first = end + 1
    return False


# Requests that are forwarded to the leader, and changes of leader.


def _on_prop(raft: Raft, message: Message) -> None:
    if not raft.leader_id:
        raise ProposalDropped("no leader is known")
    raft.forward(message)


def _pass_on(raft: Raft, message: Message) -> None:
    if raft.leader_id:
        raft.forward(message)


def _on_read_index_response(raft: Raft, message: Message) -> None:
    raft.read_states.append(ReadState(message.index, message.context))


def _on_forget_leader(raft: Raft, _message: Message) -> None:
    """Forget the leader, so that a pre-vote can be granted at once. Ignored with lease reads."""
    if not raft.config.lease_reads:
        raft.leader_id = NO_NODE


def leader_gone(raft: Raft) -> None:
    """Campaign early because the leader's process has exited. Only a low priority or `delay_ticks` delay it.

    A false alarm is harmless: the other nodes still receive heartbeats and ignore the pre-vote. With lease reads this
    does nothing, because the node has promised to wait.
    """
    config = raft.config
    if raft.role is not Role.FOLLOWER or config.lease_reads or not (config.pre_vote and config.check_quorum):
        return
    raft.leader_id = NO_NODE
    if config.priority_ticks or raft.delay_ticks:
        raft.election_elapsed = max(raft.election_elapsed, raft.timeout_ticks - config.priority_ticks)
    else:
        raft.campaign()


def _on_timeout_now(raft: Raft, _message: Message) -> None:
    """Campaign for a leadership transfer. Pre-vote is skipped: this node is not returning from a partition."""
    raft.campaign(transfer=True)


HANDLERS: Final[dict[MessageType, Callable[[Raft, Message], None]]] = {
    MessageType.APP: on_append,
    MessageType.FORGET_LEADER: _on_forget_leader,
    MessageType.HEARTBEAT: _on_heartbeat,
    MessageType.PROP: _on_prop,
    MessageType.READ_INDEX: _pass_on,
    MessageType.READ_INDEX_RESP: _on_read_index_response,
    MessageType.SNAP: _on_snapshot,
    MessageType.SYNCED: _on_synced,
    MessageType.TIMEOUT_NOW: _on_timeout_now,
    MessageType.TRANSFER_LEADER: _pass_on,
}


# Candidates.


def _as_follower(raft: Raft, message: Message) -> None:
    """Become a follower, because this term already has a leader (Raft §5.2), then handle its message."""
    raft.become_follower(raft.term, message.sender)
    HANDLERS[message.type](raft, message)


def _drop(_raft: Raft, _message: Message) -> None:
    raise ProposalDropped("election in progress")


def _on_vote_response(raft: Raft, message: Message) -> None:
    raft.election.count(raft, message)


CANDIDATE_HANDLERS: Final[dict[MessageType, Callable[[Raft, Message], None]]] = {
    MessageType.APP: _as_follower,
    MessageType.HEARTBEAT: _as_follower,
    MessageType.PRE_VOTE_RESP: _on_vote_response,
    MessageType.PROP: _drop,
    MessageType.SNAP: _as_follower,
    MessageType.VOTE_RESP: _on_vote_response,
}
