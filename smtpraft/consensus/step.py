"""What every message, tick and answer of a worker does to one node: first by its term, then by its role (Raft §5.1).

`raft` has the state; what a role does with a message is in `leader` and `follower`, who may lead is `election`.
"""

from __future__ import annotations

from smtpraft.consensus import follower, leader
from smtpraft.consensus.confchange import ConfChangeV2
from smtpraft.consensus.election import TRANSFER
from smtpraft.consensus.messages import ConfState, Message, MessageType, Role
from smtpraft.consensus.raft import Raft
from smtpraft.types import NO_NODE

APP = MessageType.APP
APP_RESP = MessageType.APP_RESP
HEARTBEAT = MessageType.HEARTBEAT
PRE_VOTE = MessageType.PRE_VOTE
PRE_VOTE_RESP = MessageType.PRE_VOTE_RESP
SNAP = MessageType.SNAP
VOTE = MessageType.VOTE
FOLLOWER, LEADER = Role.FOLLOWER, Role.LEADER


def tick(raft: Raft) -> None:
    """One tick has passed."""
    raft.election_elapsed += 1
    raft.promised_ticks = max(0, raft.promised_ticks - 1)
    if raft.role is Role.LEADER:
        leader.tick(raft)
        return
    raft.election.tick(raft)
    if raft.election_elapsed >= raft.timeout_ticks and raft.promotable and (raft.config.priority or raft.needed):
        raft.election_elapsed = 0
        raft.campaign()


def step(raft: Raft, message: Message) -> None:
    """Take a message in: first what its term says (Raft §5.1), then what it asks."""
    kind = message.type
    if raft.promised_ticks and (kind is VOTE or kind is PRE_VOTE) and message.context != TRANSFER:
        return  # It belongs to a leader's lease. Stickiness does not suffice: with a later term it is forgotten.
    if message.term and message.term != raft.term:
        if message.term > raft.term:
            if not _step_higher(raft, message):
                return
        else:
            _step_lower(raft, message)
            return
    # What comes for every entry goes its way directly; the rest by the table.
    if kind is APP_RESP and raft.role is LEADER:
        leader.on_append_response(raft, message)
    elif kind is APP and raft.role is FOLLOWER:
        follower.on_append(raft, message)
    elif kind is VOTE or kind is PRE_VOTE:
        if message.context == TRANSFER:
            raft.transferred = True  # Also if the successor's first append has overtaken this request.
        raft.election.answer(raft, message)
    else:
        if raft.role is LEADER:
            handler = leader.HANDLERS.get(kind)
        elif raft.role is FOLLOWER:
            handler = follower.HANDLERS.get(kind)
        else:
            handler = follower.CANDIDATE_HANDLERS.get(kind)
        if handler is not None:
            handler(raft, message)


def _step_higher(raft: Raft, message: Message) -> bool:
    """A later term; return False if the message is to be ignored."""
    kind = message.type
    if kind is PRE_VOTE:
        return not raft.election.ignores(raft, message)  # It asks about a term that has not begun.
    if kind is VOTE:
        if raft.election.ignores(raft, message):
            return False
        raft.become_follower(message.term, NO_NODE)
    elif kind is PRE_VOTE_RESP and not message.reject:
        pass  # It grants a term that we asked about and have not begun.
    elif kind is APP or kind is HEARTBEAT or kind is SNAP:
        is_successor = message.sender == raft.transferee  # Its heartbeat may overtake its request for a vote.
        raft.become_follower(message.term, message.sender)
        raft.transferred = is_successor
    else:
        raft.become_follower(message.term, NO_NODE)
    return True


def _step_lower(raft: Raft, message: Message) -> None:
    """An earlier term: mostly stale, but a stuck leader must learn that its time is over."""
    kind = message.type
    if kind is APP or kind is HEARTBEAT:
        # With stickiness, a node of a higher term cannot get through to the others: they ignore its requests while
        # they hear this leader. Only the leader can let it back in, by stepping down. Who abstains never requests.
        if raft.config.check_quorum or raft.config.pre_vote or raft.abstains:
            raft.send_after_append(Message(APP_RESP, to=message.sender))
    elif kind is PRE_VOTE:
        # Or two nodes of which one has the higher term, the other the better log, could wait for ever.
        raft.send_after_append(Message(PRE_VOTE_RESP, to=message.sender, reject=True))


# Answers of the driver's workers.


def stored(raft: Raft, message: Message) -> None:
    """The append worker has done a write that this answer was attached to.

    An acknowledgement of an earlier term says nothing of the entries: they may have been replaced since, and even
    replaced back (the ABA problem). A snapshot is committed state, whatever the term.
    """
    if message.index and message.term == raft.term:
        raft.raftlog.stable_to(message.index, message.log_term)
        follower.commit_synced(raft)
    if message.snapshot is not None:
        raft.raftlog.snapshot_stored(message.snapshot.index)
        if raft.raftlog.snapshot is None:
            raft.superseded = None
        _applied_more(raft)


def applied(raft: Raft, index: int) -> None:
    """The state machine has applied all up to `index`."""
    payload_bytes = raft.raftlog.applied_to(index)
    raft.uncommitted_bytes = max(0, raft.uncommitted_bytes - payload_bytes)
    _applied_more(raft)


def _applied_more(raft: Raft) -> None:
    if (
        raft.role is LEADER
        and raft.tracker.membership.auto_leave
        and raft.raftlog.applied_index >= raft.pending_conf_index
    ):
        leader.propose_leave(raft)


# Membership.


def apply_conf_change(raft: Raft, change: ConfChangeV2) -> ConfState:
    """Switch to the membership that a committed change makes.

    Raises:
        InvalidConfChange: it makes none; nothing has changed.
    """
    if raft.superseded is not None:
        # Handed out before the snapshot came. It holds this change already; until it is stored, and if this node
        # crashes before that, the state machine is where its entries have brought it.
        raft.superseded, _ = raft.superseded.applied(change)
        return raft.superseded.conf_state()
    membership, fresh = raft.tracker.membership.applied(change)
    raft.tracker.install(membership, fresh, raft.log.last_index)
    _membership_changed(raft)
    return membership.conf_state()


def _membership_changed(raft: Raft) -> None:
    if raft.role is not Role.LEADER:
        return
    own = raft.tracker.progress.get(raft.id)
    if own is None or own.is_learner:
        # Removed or demoted. Until it steps down it leads on without counting itself (thesis §4.2.2).
        if raft.config.step_down_on_removal:
            raft.become_follower(raft.term, NO_NODE)
        return
    if leader.maybe_commit(raft):
        leader.broadcast_append(raft)
    else:
        for progress in raft.tracker.peers:
            leader.maybe_send_append(raft, progress, if_empty=False)
    if raft.transferee and raft.transferee not in raft.tracker.membership.voters:
        raft.transferee = NO_NODE
