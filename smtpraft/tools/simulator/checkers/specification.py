"""The next-state relation of Raft's TLA+ specification, as predicates on one step of one node.

Each function is named after an action of the specification. It receives the node's variables before (`at`) and after
(`to`) a step, and the message received or sent, and raises `Unexplained` if the step is not that action. `term` is
currentTerm, `vote` is votedFor, and `role` is state. A log is represented by its last entry, since `invariants` checks
its content. `specification_node` passes every step of a simulated core to these functions.

Behaviour that the product adds to the specification is listed in `ADDITIONS`, each item with its reason and predicates.
DuplicateMessage needs no predicate: each copy of a message is a separate step, checked like the first.
"""

from collections.abc import Callable, Iterable, Mapping
from struct import Struct
from typing import Final, NamedTuple

from smtpraft.consensus import Membership, Message, MessageType, Role, SnapshotMeta
from smtpraft.types import NO_NODE, NodeId

FOLLOWER, PRE_CANDIDATE, CANDIDATE, LEADER = Role.FOLLOWER, Role.PRE_CANDIDATE, Role.CANDIDATE, Role.LEADER
_COMMITTED: Final = Struct(">QQ")


class State(NamedTuple):
    """The specification's variables for one node."""

    term: int
    vote: NodeId
    role: Role
    commit_index: int
    last_index: int
    last_term: int

    def __str__(self) -> str:
        return (
            f"{self.role.value} of term {self.term}, vote {self.vote or 'none'}, commit {self.commit_index}, "
            f"log to {self.last_index} of term {self.last_term}"
        )


class Unexplained(Exception):
    """No action allows this step. `action` is the closest one, and `reason` is its condition that does not hold."""

    def __init__(self, action: str, reason: str) -> None:
        self.action = action
        self.reason = reason
        super().__init__(f"{action}: {reason}")


type TermAt = Callable[[int], int]
"""Returns the term of an entry in a node's log."""


def require(holds: bool, action: str, reason: str) -> None:
    """Check one condition of an action.

    Raises:
        Unexplained: it does not hold.
    """
    if not holds:
        raise Unexplained(action, reason)


# ---- spontaneous actions --------------------------------------------------------------------------------------------


def restart(to: State, term: int, vote: NodeId) -> None:
    """Restart: the node starts as a follower with the term and vote on its disk. `invariants` checks its log."""
    require(to.role is FOLLOWER, "Restart", "a node must start as a follower")
    require((to.term, to.vote) == (term, vote), "Restart", "term and vote are not those on the disk")
    require(to.commit_index <= to.last_index, "Restart", "more is committed than the log has")


def timeout(at: State, to: State, node: NodeId) -> None:
    """Timeout: the node becomes a candidate in the next term. Unlike in the specification, it self-votes at once."""
    require(at.role is not LEADER, "Timeout", "a leader must not campaign")
    require(
        to == (at.term + 1, node, CANDIDATE, *at[3:]), "Timeout", "not a candidate of the next term with its own vote"
    )


def become_leader(at: State, to: State, membership: Membership, votes: Mapping[NodeId, bool]) -> None:
    """BecomeLeader: the node is a candidate with the votes of a quorum. `votes` are those received in this term."""
    require(at.role is CANDIDATE, "BecomeLeader", "it was not a candidate")
    require(to == (at.term, at.vote, LEADER, *at[3:]), "BecomeLeader", "more changes than its role")
    granted = [node for node, vote in votes.items() if vote]
    require(is_quorum(membership, granted), "BecomeLeader", f"{', '.join(granted) or 'nobody'}: no quorum of votes")


def client_request(at: State, to: State) -> None:
    """ClientRequest: a leader appends entries of its own term."""
    require(at.role is LEADER, "ClientRequest", "only a leader appends new entries")
    require(to.last_index > at.last_index, "ClientRequest", "the log does not grow")
    require(to.last_term == at.term, "ClientRequest", "the new entry is of another term")
    require(to[:4] == at[:4], "ClientRequest", "more changes than the log")


def advance_commit_index(
    at: State, to: State, membership: Membership, matched: Mapping[NodeId, int], term_at: TermAt
) -> None:
    """AdvanceCommitIndex: a leader commits up to an entry of its own term that a quorum has (Raft §5.4.2)."""
    index = to.commit_index
    require(at.role is LEADER, "AdvanceCommitIndex", "only a leader counts replicas")
    require(at.commit_index < index <= at.last_index, "AdvanceCommitIndex", "backwards, or beyond the end of the log")
    require(to == (*at[:3], index, *at[4:]), "AdvanceCommitIndex", "more changes than the commit index")
    require(term_at(index) == at.term, "AdvanceCommitIndex", "the entry is of an earlier term")
    agree = [node for node, match in matched.items() if match >= index]
    require(
        is_quorum(membership, agree), "AdvanceCommitIndex", f"{', '.join(agree) or 'nobody'}: no quorum has the entry"
    )


# ---- sending messages -----------------------------------------------------------------------------------------------


def request_vote(at: State, message: Message) -> None:
    """RequestVote: a candidate sends its term, and the index and term of its last entry."""
    require(at.role is CANDIDATE, "RequestVote", "it is not a candidate")
    require(message.term == at.term, "RequestVote", "the request is not of the current term")
    require((message.log_term, message.index) == (at.last_term, at.last_index), "RequestVote", "wrong last log entry")


def append_entries(at: State, message: Message, first_index: int, term_at: TermAt) -> None:
    """AppendEntries: a leader sends entries of its log, with the index and term of the preceding entry.

    `first_index` is the start of the leader's log; the terms of compacted entries can no longer be checked.
    """
    entries = message.entries
    require(at.role is LEADER, "AppendEntries", "only a leader sends entries")
    require(message.commit <= at.commit_index, "AppendEntries", "it sends a commit index above its own")
    require(message.index <= at.last_index, "AppendEntries", "the previous entry is not in its log")
    if message.index >= first_index:
        require(message.log_term == term_at(message.index), "AppendEntries", "the previous entry has another term")
    if entries:
        follow = message.index + 1 == entries.first <= entries.last <= at.last_index
        require(follow, "AppendEntries", "the entries are not consecutive, or are not in its log")


# ---- receiving messages ---------------------------------------------------------------------------------------------


def update_term(at: State, message: Message) -> State:
    """UpdateTerm: a node that sees a later term becomes a follower in it, with no vote. Return the new state."""
    require(message.term > at.term, "UpdateTerm", "the message's term is not a later one")
    return State(message.term, NO_NODE, FOLLOWER, *at[3:])


def handle_request_vote_request(at: State, to: State, message: Message, answer: Message | None) -> None:
    """HandleRequestVoteRequest: one vote per term, and only for a log at least as up to date (§5.2, §5.4.1)."""
    action = "HandleRequestVoteRequest"
    require(to == (at.term, to.vote, *at[2:]), action, "more changes than the vote")
    require(to.vote == at.vote or to.vote == message.sender, action, "it votes for a node that did not ask")
    granted = answer is not None and not answer.reject
    if to.vote != at.vote or granted:
        require(message.term == at.term, action, "a vote in another term")
        require(at.vote in {NO_NODE, message.sender}, action, "a second vote in one term")
        require(
            (message.log_term, message.index) >= (at.last_term, at.last_index), action, "the candidate's log is older"
        )
        require(granted, action, "it records the vote but replies with a refusal")
        require(to.vote == message.sender, action, "it grants the vote but does not record it")
    if answer is not None:
        require(answer.to == message.sender and answer.term == at.term, action, "the answer is not for this request")


def handle_request_vote_response(at: State, to: State, message: Message) -> None:
    """HandleRequestVoteResponse: a vote counts only in the term in which it was requested."""
    require(message.term == at.term, "HandleRequestVoteResponse", "a vote of another term")
    require(to == at, "HandleRequestVoteResponse", "more changes than the votes that are counted")


class AppendResult(NamedTuple):
    """The last index sent in an append, and the expected end of the follower's log afterwards; see `take`."""

    last_sent: int
    last_index: int
    last_term: int


def take(at: State, message: Message, entries: Iterable[tuple[int, int]], term_at: TermAt) -> AppendResult:
    """Return the expected result of appending `entries`, each an (index, term), to a log that matches before them.

    The log is truncated only at a conflicting entry (Raft §5.3).
    """
    sent, end, contradicted = message.index, (at.last_index, at.last_term), False
    for sent, term in entries:
        if contradicted or sent > at.last_index or term_at(sent) != term:
            contradicted = True
            end = sent, term
    return AppendResult(sent, *end)


def handle_append_entries_request(at: State, to: State, message: Message, taken: AppendResult | None) -> None:
    """HandleAppendEntriesRequest: follow this term's leader, and append its entries if the preceding entry matches.

    `taken` is None if the preceding entry does not match.
    """
    action = "HandleAppendEntriesRequest"
    require(message.term == at.term, action, "a request of another term")
    require(at.role is not LEADER, action, "two leaders in one term")
    require(to[:3] == (at.term, at.vote, FOLLOWER), action, "term or vote change, or it does not follow")
    if taken is None:
        require(to[3:] == at[3:], action, "the state changes although the previous entry does not match")
        return
    require(to[4:] == taken[1:], action, "the log does not end with the appended entries")
    commit = max(at.commit_index, min(message.commit, taken.last_sent))
    require(to.commit_index == commit, action, "the commit index does not follow from the leader's")


def reject_stale_request(at: State, message: Message, answer: Message | None) -> None:
    """HandleAppendEntriesRequest: a leader of an earlier term gets a response with the current term."""
    told = answer is not None and (answer.to, answer.term) == (message.sender, at.term)
    require(told, "HandleAppendEntriesRequest", "a leader of an earlier term gets no answer")


def handle_append_entries_response(at: State, message: Message, before: int, after: int) -> None:
    """HandleAppendEntriesResponse: the leader updates the follower's match index from `before` to `after`.

    The match index never decreases within a term, because responses may arrive out of order.
    """
    action = "HandleAppendEntriesResponse"
    require(message.term == at.term, action, "an answer of another term")
    require(at.role is LEADER, action, "only a leader counts answers")
    expected = before if message.reject else max(before, message.index)
    require(after == expected, action, "matchIndex does not follow from the response")


def drop_stale_response(at: State, to: State, message: Message) -> None:
    """DropStaleResponse: a message of an earlier term changes nothing."""
    require(message.term < at.term, "DropStaleResponse", "the message is not stale")
    require(to == at, "DropStaleResponse", "a message of an earlier term changes something")


def drop_message(at: State, to: State) -> None:
    """DropMessage: the network may lose any message, so a node may ignore any message."""
    require(to == at, "DropMessage", "the state changes, but no action of the specification applies")


# ---- additions to the specification ---------------------------------------------------------------------------------


def is_quorum(membership: Membership, nodes: Iterable[NodeId]) -> bool:
    """True if `nodes` are a majority of the voters, and of the outgoing voters while joint. Learners do not count."""
    there = frozenset(nodes)
    return all(2 * len(voters & there) > len(voters) for voters in (membership.incoming, membership.outgoing) if voters)


def is_commit_notice(at: State, to: State, message: Message) -> bool:
    """True if the append `message` has no entries and advanced the commit index, and so needs no response."""
    return not message.block and to.commit_index > at.commit_index


def pre_vote(at: State, to: State) -> None:
    """Check that starting a pre-vote leaves the node's term, vote and log unchanged."""
    require(at.role is not LEADER, "pre-vote", "a leader must not campaign")
    require(to == (*at[:2], PRE_CANDIDATE, *at[3:]), "pre-vote", "a pre-vote changes term, vote, or log")


def answer_pre_vote(at: State, to: State, message: Message, answer: Message | None) -> None:
    """Check a pre-vote response: it is never granted to an older log. A pre-candidate may withdraw for its rival."""
    withdraws = at.role is PRE_CANDIDATE and to == at._replace(role=FOLLOWER)
    require(to == at or withdraws, "pre-vote", "answering a pre-vote changes the state")
    if answer is not None and not answer.reject:
        older = (message.log_term, message.index) < (at.last_term, at.last_index)
        require(not older, "pre-vote", "it would vote for an older log")
        require(answer.term == message.term >= at.term, "pre-vote", "it would vote in a term that is over")
        free = message.term > at.term or at.vote in {NO_NODE, message.sender}
        require(free, "pre-vote", "it has already voted for another node in this term")


def may_campaign(membership: Membership, node: NodeId) -> None:
    """Check that a node that campaigns is a voter."""
    require(
        node in membership.incoming or node in membership.outgoing,
        "learners",
        "it campaigns but is not a voter",
    )


def promise(at: State, to: State, message: Message, answer: Message | None) -> None:
    """Check that a node bound by its leader's read lease ignores a vote request. Leadership transfers are exempt."""
    require(to == at and answer is None, "leases", f"it answers {message.sender} while its leader's lease is valid")


def step_down(at: State, to: State) -> None:
    """Check that a leader without a majority, or a losing candidate, steps down with its term and vote unchanged."""
    require(at.role is not FOLLOWER, "check-quorum", "it is a follower already")
    require(to == (*at[:2], FOLLOWER, *at[3:]), "check-quorum", "more changes than the role")


def check_quorum(ticks: int, heard: Mapping[NodeId, int], membership: Membership, election_ticks: int) -> None:
    """Check that a leader has had contact with a majority within three election timeouts.

    One timeout is for the responses, and two are for quorum checks that just miss them. `heard` is the tick of each
    member's last message.
    """
    present = [node for node, at in heard.items() if ticks - at <= 3 * election_ticks + 1]
    require(is_quorum(membership, present), "check-quorum", "it still leads without recent contact with a majority")


def hand_over(at: State, message: Message, membership: Membership) -> None:
    """Check a leadership transfer: only a leader sends TIMEOUT_NOW, and only to a voter."""
    require(at.role is LEADER, "transfer", "only a leader can transfer leadership")
    may_campaign(membership, message.to)


def heartbeat(at: State, message: Message, matched: int) -> None:
    """Check that a heartbeat's commit index exceeds neither the leader's own nor the follower's match index."""
    require(at.role is LEADER, "heartbeats", "only a leader sends heartbeats")
    require(message.commit <= min(at.commit_index, matched), "heartbeats", "commit index above the match index")


def handle_heartbeat(at: State, to: State, message: Message) -> None:
    """Check that a heartbeat only makes its receiver a follower and advances its commit index to the leader's."""
    commit = max(at.commit_index, message.commit)
    require(at.role is not LEADER, "heartbeats", "two leaders in one term")
    require(to == (*at[:2], FOLLOWER, commit, *at[4:]), "heartbeats", "more changes than the commit index")


def learn_committed(at: State, to: State, message: Message, term_at: TermAt) -> None:
    """Check a commit index that a candidate learns from a vote response: its own log must have the same entry."""
    require(len(message.context) == _COMMITTED.size, "committed entries in votes", "the vote names no committed entry")
    index, term = _COMMITTED.unpack(message.context)
    require(to == (*at[:3], index, *at[4:]), "committed entries in votes", "the commit index differs from the voter's")
    require(
        index <= at.last_index and term_at(index) == term,
        "committed entries in votes",
        "its log has another entry there",
    )


def tell_synced(at: State, message: Message, membership: Membership, own_index: int) -> None:
    """Check a SYNCED message: the follower's acknowledgement alone would let AdvanceCommitIndex commit its index."""
    action = "commit at a follower"
    require(at.role is LEADER and message.term == at.term, action, "only the leader of this term reports syncs")
    require(message.index <= own_index, action, "the leader's disk does not have the entry")
    require(is_quorum(membership, (message.sender, message.to)), action, "leader and follower are not a quorum")


def commit_synced(at: State, to: State, told_index: int, stable_index: int, term_at: TermAt) -> None:
    """Check a follower's own commit: the entry is of this term, on its disk, and reported as synced by the leader."""
    action, index = "commit at a follower", to.commit_index
    require(to == (*at[:3], index, *at[4:]), action, "more changes than the commit index")
    require(at.commit_index < index <= told_index, action, "the leader of this term has not reported the entry synced")
    require(index <= stable_index, action, "the follower's disk does not have the entry")
    require(term_at(index) == at.term, action, "the entry is of an earlier term")


def handle_snapshot(at: State, to: State, snapshot: SnapshotMeta, term_at: TermAt) -> None:
    """Check a received snapshot: it replaces a log that lacks its last entry, or else advances the commit index."""
    require(at.role is not LEADER, "snapshots", "two leaders in one term")
    require(to[:3] == (at.term, at.vote, FOLLOWER), "snapshots", "term or vote change, or it does not follow")
    if to[3:] == at[3:]:
        return
    index = snapshot.index
    require(index > at.commit_index, "snapshots", "the snapshot is not above the commit index")
    require(to.commit_index == index, "snapshots", "the commit index is not the snapshot's")
    if to[4:] == at[4:]:
        require(index <= at.last_index and term_at(index) == snapshot.term, "snapshots", "the log has another entry")
    else:
        require(to[4:] == (index, snapshot.term), "snapshots", "the log does not end with the snapshot")


def confirm(to: State, message: Message, taken: AppendResult | None, answer: Message, said: int) -> None:
    """Check an append response. It may cover several appends and committed entries, but never unmatched ones.

    `said` is the index already confirmed by a response that waits for the same disk write.
    """
    if taken is None:
        require(answer.reject, "batching", "the logs do not match, but it accepts")
        return
    last = max(said, taken.last_sent if message.index >= to.commit_index else to.commit_index, taken.last_sent)
    require(not answer.reject, "batching", "the logs match, but it rejects")
    require(answer.index <= last, "batching", "it acknowledges more than it was sent")


def wait_for_disk(message: Message) -> None:
    """Check that no vote or append response is sent directly: these must wait for the disk write to complete."""
    kind = message.type
    promises = kind is MessageType.APP_RESP or kind is MessageType.VOTE_RESP
    require(not promises, "asynchronous storage", "a vote or an acknowledgement does not wait for the disk")


class Addition(NamedTuple):
    """A behaviour that the product has but the specification lacks."""

    name: str
    reason: str
    predicates: tuple[Callable[..., object], ...]


ADDITIONS: Final = (
    Addition(
        "pre-vote",
        "a node that rejoins would otherwise depose a healthy leader (thesis §9.6)",
        (pre_vote, answer_pre_vote),
    ),
    Addition("learners", "a new member gets the log before it counts (thesis §4.2.1)", (is_quorum, may_campaign)),
    Addition("joint membership", "members change while the cluster works (thesis §4.3)", (is_quorum,)),
    Addition("leases", "a leader answers reads without asking the others each time (thesis §6.4.1)", (promise,)),
    Addition(
        "check-quorum",
        "clients of a leader that is cut off would wait for it for ever (thesis §6.2)",
        (step_down, check_quorum),
    ),
    Addition("transfer", "a planned stop takes no election timeout (thesis §3.10)", (hand_over,)),
    Addition("heartbeats", "they must not wait behind entries, so they carry none", (heartbeat, handle_heartbeat)),
    Addition(
        "committed entries in votes",
        "a membership change could stall: nodes that know it committed cannot lead, and the others do not know",
        (learn_committed,),
    ),
    Addition(
        "commit at a follower",
        "a follower's client waits one round trip and not two, where leader and follower are a majority",
        (tell_synced, commit_synced),
    ),
    Addition("commit notices", "a response would tell the leader nothing; to Raft it is lost", (is_commit_notice,)),
    Addition("snapshots", "a compacted log cannot bring a member up to date (§7)", (handle_snapshot,)),
    Addition("batching", "one message and one sync serve many entries", (take, confirm)),
    Addition(
        "asynchronous storage",
        "the core never waits for a disk: a node's own vote and copy count when the write completes (thesis §10.2.1)",
        (wait_for_disk,),
    ),
)
"""What the product adds to the specification, and why."""
