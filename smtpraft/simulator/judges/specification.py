"""The next-state relation of Raft's TLA+ specification, as predicates on one step of one node.

Each function here is an action of the specification and has its name. It is given the node's variables before and after
a step, with what the step took in or sent, and raises `Unexplained` if this is no such action. The names of the
variables: `term` is currentTerm, `vote` votedFor, `role` state; a log is told by its last entry, since `invariants`
judges what is in it. `specification_node` feeds each step of a simulated core to them.

What the product does and the specification has not is in `ADDITIONS`, each with its reason and its own predicate.
DuplicateMessage needs none: each copy of a message is a step of its own, and judged like the first.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from struct import Struct
from typing import Final, NamedTuple

from smtpraft.consensus import Membership, Message, MessageType, Role, SnapshotMeta
from smtpraft.types import NO_NODE, NodeId

FOLLOWER, PRE_CANDIDATE, CANDIDATE, LEADER = Role.FOLLOWER, Role.PRE_CANDIDATE, Role.CANDIDATE, Role.LEADER
_COMMITTED: Final = Struct(">QQ")


class State(NamedTuple):
    """The variables of one node."""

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
    """No such step. `action` is the nearest one, `reason` the condition of it that does not hold."""

    def __init__(self, action: str, reason: str) -> None:
        self.action = action
        self.reason = reason
        super().__init__(f"{action}: {reason}")


TermAt = Callable[[int], int]
"""Returns the term of an entry in a node's log."""


def need(holds: bool, action: str, reason: str) -> None:
    """Check one condition of an action.

    Raises:
        Unexplained: it does not hold.
    """
    if not holds:
        raise Unexplained(action, reason)


# ---- what a node does by itself -------------------------------------------------------------------------------------


def restart(to: State, term: int, vote: NodeId) -> None:
    """Restart: a follower with the term and the vote that its disk has. (Its log is judged by `invariants`.)"""
    need(to.role is FOLLOWER, "Restart", "whoever starts is a follower")
    need((to.term, to.vote) == (term, vote), "Restart", "term and vote are not those on the disk")
    need(to.commit_index <= to.last_index, "Restart", "more is committed than the log has")


def timeout(at: State, to: State, node: NodeId) -> None:
    """Timeout: a candidate of the next term. It votes for itself at once, which the specification leaves open."""
    need(at.role is not LEADER, "Timeout", "a leader does not stand for election")
    need(to == (at.term + 1, node, CANDIDATE, *at[3:]), "Timeout", "not a candidate of the next term with its own vote")


def become_leader(at: State, to: State, membership: Membership, votes: Mapping[NodeId, bool]) -> None:
    """BecomeLeader: only a candidate with the votes of a quorum. `votes` are those of this term that it has heard."""
    need(at.role is CANDIDATE, "BecomeLeader", "it was no candidate")
    need(to == (at.term, at.vote, LEADER, *at[3:]), "BecomeLeader", "more changes than its role")
    granted = [node for node, vote in votes.items() if vote]
    need(is_quorum(membership, granted), "BecomeLeader", f"{', '.join(granted) or 'nobody'}: no quorum of votes")


def client_request(at: State, to: State) -> None:
    """ClientRequest: a leader appends entries of its own term."""
    need(at.role is LEADER, "ClientRequest", "only a leader takes new entries")
    need(to.last_index > at.last_index, "ClientRequest", "the log does not grow")
    need(to.last_term == at.term, "ClientRequest", "the new entry is of another term")
    need(to[:4] == at[:4], "ClientRequest", "more changes than the log")


def advance_commit_index(
    at: State, to: State, membership: Membership, matched: Mapping[NodeId, int], term_at: TermAt
) -> None:
    """AdvanceCommitIndex: up to an entry of the leader's own term that a quorum has (Raft §5.4.2)."""
    index = to.commit_index
    need(at.role is LEADER, "AdvanceCommitIndex", "only a leader counts")
    need(at.commit_index < index <= at.last_index, "AdvanceCommitIndex", "backwards, or beyond the end of the log")
    need(to == (*at[:3], index, *at[4:]), "AdvanceCommitIndex", "more changes than the commit index")
    need(term_at(index) == at.term, "AdvanceCommitIndex", "the entry is of an earlier term")
    agree = [node for node, match in matched.items() if match >= index]
    need(is_quorum(membership, agree), "AdvanceCommitIndex", f"{', '.join(agree) or 'nobody'}: no quorum has the entry")


# ---- what it says ---------------------------------------------------------------------------------------------------


def request_vote(at: State, message: Message) -> None:
    """RequestVote: a candidate tells its term and the end of its log."""
    need(at.role is CANDIDATE, "RequestVote", "it is no candidate")
    need(message.term == at.term, "RequestVote", "not its term")
    need((message.log_term, message.index) == (at.last_term, at.last_index), "RequestVote", "not the end of its log")


def append_entries(at: State, message: Message, first_index: int, term_at: TermAt) -> None:
    """AppendEntries: a leader sends entries of its log, with index and term of the one before them.

    `first_index` is that of its log: what was before it when the message was made cannot be looked at any more.
    """
    entries = message.entries
    need(at.role is LEADER, "AppendEntries", "only a leader sends entries")
    need(message.commit <= at.commit_index, "AppendEntries", "it tells of more than it has committed")
    need(message.index <= at.last_index, "AppendEntries", "the entry before is none of its log")
    if message.index >= first_index:
        need(message.log_term == term_at(message.index), "AppendEntries", "the entry before is of another term")
    if entries:
        follow = message.index + 1 == entries.first <= entries.last <= at.last_index
        need(follow, "AppendEntries", "the entries do not follow, or are none of its log")


# ---- what it takes in -----------------------------------------------------------------------------------------------


def update_term(at: State, message: Message) -> State:
    """UpdateTerm: whoever hears of a later term follows in it, without a vote. Return the state from then on."""
    need(message.term > at.term, "UpdateTerm", "the message's term is not a later one")
    return State(message.term, NO_NODE, FOLLOWER, *at[3:])


def handle_request_vote_request(at: State, to: State, message: Message, answer: Message | None) -> None:
    """HandleRequestVoteRequest: one vote a term, for no log that is older than the own one (§5.2, §5.4.1)."""
    action = "HandleRequestVoteRequest"
    need(to == (at.term, to.vote, *at[2:]), action, "more changes than the vote")
    need(to.vote == at.vote or to.vote == message.sender, action, "it votes for somebody who did not ask")
    granted = answer is not None and not answer.reject
    if to.vote != at.vote or granted:
        need(message.term == at.term, action, "a vote in another term")
        need(at.vote in {NO_NODE, message.sender}, action, "a second vote in one term")
        need((message.log_term, message.index) >= (at.last_term, at.last_index), action, "the candidate's log is older")
        need(granted, action, "it votes, and says that it does not")
        need(to.vote == message.sender, action, "it says that it votes, and does not")
    if answer is not None:
        need(answer.to == message.sender and answer.term == at.term, action, "the answer is not for this request")


def handle_request_vote_response(at: State, to: State, message: Message) -> None:
    """HandleRequestVoteResponse: votes are counted in the term in which they were asked for."""
    need(message.term == at.term, "HandleRequestVoteResponse", "a vote of another term")
    need(to == at, "HandleRequestVoteResponse", "more changes than the votes that are counted")


class Taken(NamedTuple):
    """What a log that matches before some entries is like when it has them: see `take`."""

    last_sent: int
    last_index: int
    last_term: int


def take(at: State, message: Message, entries: Iterable[tuple[int, int]], term_at: TermAt) -> Taken:
    """Return what becomes of a log that takes `entries`, each an index and a term.

    It is cut only where an entry contradicts it (Raft §5.3).
    """
    sent, end, contradicted = message.index, (at.last_index, at.last_term), False
    for sent, term in entries:
        if contradicted or sent > at.last_index or term_at(sent) != term:
            contradicted = True
            end = sent, term
    return Taken(sent, *end)


def handle_append_entries_request(at: State, to: State, message: Message, taken: Taken | None) -> None:
    """HandleAppendEntriesRequest: follow the leader of this term, and take its entries if the log matches before them.

    `taken` is None if it does not match.
    """
    action = "HandleAppendEntriesRequest"
    need(message.term == at.term, action, "a request of another term")
    need(at.role is not LEADER, action, "another leader in one term")
    need(to[:3] == (at.term, at.vote, FOLLOWER), action, "term or vote change, or it does not follow")
    if taken is None:
        need(to[3:] == at[3:], action, "the log does not match before the entries, and something changes")
        return
    need(to[4:] == taken[1:], action, "the log does not end as the entries say")
    commit = max(at.commit_index, min(message.commit, taken.last_sent))
    need(to.commit_index == commit, action, "the commit index is not what the leader says")


def reject_stale_request(at: State, message: Message, answer: Message | None) -> None:
    """HandleAppendEntriesRequest: a leader of an earlier term is answered with the current one."""
    told = answer is not None and (answer.to, answer.term) == (message.sender, at.term)
    need(told, "HandleAppendEntriesRequest", "a leader of an earlier term gets no answer")


def handle_append_entries_response(at: State, message: Message, before: int, after: int) -> None:
    """HandleAppendEntriesResponse: the leader notes how far a log matches; `before` and `after` are that index.

    It never goes back within a term: of two answers the later one to arrive may be the older one.
    """
    action = "HandleAppendEntriesResponse"
    need(message.term == at.term, action, "an answer of another term")
    need(at.role is LEADER, action, "only a leader counts answers")
    expected = before if message.reject else max(before, message.index)
    need(after == expected, action, "matchIndex is not what the answer says")


def drop_stale_response(at: State, to: State, message: Message) -> None:
    """DropStaleResponse: what is of an earlier term changes nothing."""
    need(message.term < at.term, "DropStaleResponse", "the message is not stale")
    need(to == at, "DropStaleResponse", "a message of an earlier term changes something")


def drop_message(at: State, to: State) -> None:
    """DropMessage: the network may lose what it likes, so a node may ignore what it likes."""
    need(to == at, "DropMessage", "something changes, and no action of the specification does that here")


# ---- what the specification has not ---------------------------------------------------------------------------------


def is_quorum(membership: Membership, nodes: Iterable[NodeId]) -> bool:
    """True if these are a majority of the voters, and of the former ones while joint. Learners do not count."""
    there = frozenset(nodes)
    return all(2 * len(voters & there) > len(voters) for voters in (membership.incoming, membership.outgoing) if voters)


def pre_vote(at: State, to: State) -> None:
    """A node asks whether it could win: its term, its vote and its log stay as they are."""
    need(at.role is not LEADER, "pre-vote", "a leader does not stand for election")
    need(to == (*at[:2], PRE_CANDIDATE, *at[3:]), "pre-vote", "asking changes term, vote, or log")


def answer_pre_vote(at: State, to: State, message: Message, answer: Message | None) -> None:
    """A node says whether it would vote so: for no older log. A pre-candidate may withdraw for its rival."""
    withdraws = at.role is PRE_CANDIDATE and to == at._replace(role=FOLLOWER)
    need(to == at or withdraws, "pre-vote", "answering changes something")
    if answer is not None and not answer.reject:
        older = (message.log_term, message.index) < (at.last_term, at.last_index)
        need(not older, "pre-vote", "it would vote for an older log")
        need(answer.term == message.term >= at.term, "pre-vote", "it would vote in a term that is over")
        free = message.term > at.term or at.vote in {NO_NODE, message.sender}
        need(free, "pre-vote", "its vote of this term is another's")


def stands(membership: Membership, node: NodeId) -> None:
    """Only a voter may stand for election."""
    need(
        node in membership.incoming or node in membership.outgoing,
        "learners",
        "it stands for election, and is no voter",
    )


def promise(at: State, to: State, message: Message, answer: Message | None) -> None:
    """Who promised its leader a lease lets no request for a vote in, unless that leader asked for it."""
    need(to == at and answer is None, "leases", f"it answers {message.sender}, and has promised its leader not to")


def follow_again(at: State, to: State) -> None:
    """Who leads without a majority, or stands without a chance, is a follower again; its term and vote stay."""
    need(at.role is not FOLLOWER, "check-quorum", "it is a follower already")
    need(to == (*at[:2], FOLLOWER, *at[3:]), "check-quorum", "more changes than the role")


def hears_a_quorum(ticks: int, heard: Mapping[NodeId, int], membership: Membership, election_ticks: int) -> None:
    """Who leads has heard from a majority in three election timeouts: one for the answers, two checks that miss them.

    `heard` is when each member said something last, in ticks.
    """
    present = [node for node, at in heard.items() if ticks - at <= 3 * election_ticks + 1]
    need(is_quorum(membership, present), "check-quorum", "it leads on, and has long heard from no majority")


def hand_over(at: State, message: Message, membership: Membership) -> None:
    """A leader tells a voter to stand for election at once."""
    need(at.role is LEADER, "transfer", "only a leader can hand over")
    stands(membership, message.to)


def heartbeat(at: State, message: Message, matched: int) -> None:
    """A leader tells a member of what is committed, and of no more than it knows that one to have."""
    need(at.role is LEADER, "heartbeats", "only a leader sends them")
    need(message.commit <= min(at.commit_index, matched), "heartbeats", "that log is not known to have so much")


def handle_heartbeat(at: State, to: State, message: Message) -> None:
    """A member follows, and takes the leader's word for what is committed."""
    commit = max(at.commit_index, message.commit)
    need(at.role is not LEADER, "heartbeats", "another leader in one term")
    need(to == (*at[:2], FOLLOWER, commit, *at[4:]), "heartbeats", "more changes than what is committed")


def learn_committed(at: State, to: State, message: Message, term_at: TermAt) -> None:
    """A candidate hears from a voter what is committed: what its own log has of it is so here, too."""
    need(len(message.context) == _COMMITTED.size, "committed entries in votes", "the vote tells of none")
    index, term = _COMMITTED.unpack(message.context)
    need(to == (*at[:3], index, *at[4:]), "committed entries in votes", "the commit index is another than the voter's")
    need(
        index <= at.last_index and term_at(index) == term,
        "committed entries in votes",
        "its log has another entry there",
    )


def tell_synced(at: State, message: Message, membership: Membership, own_index: int) -> None:
    """A leader tells a follower what AdvanceCommitIndex would commit on that follower's acknowledgement alone."""
    action = "commit at a follower"
    need(at.role is LEADER and message.term == at.term, action, "only the leader of this term tells")
    need(message.index <= own_index, action, "the leader's disk does not have the entry")
    need(is_quorum(membership, (message.sender, message.to)), action, "leader and follower are no quorum")


def commit_synced(at: State, to: State, told_index: int, stable_index: int, term_at: TermAt) -> None:
    """A follower commits an entry of this term that its disk has and that its leader has called synced."""
    action, index = "commit at a follower", to.commit_index
    need(to == (*at[:3], index, *at[4:]), action, "more changes than the commit index")
    need(at.commit_index < index <= told_index, action, "the leader of this term has not called the entry synced")
    need(index <= stable_index, action, "the follower's disk does not have the entry")
    need(term_at(index) == at.term, action, "the entry is of an earlier term")


def handle_snapshot(at: State, to: State, snapshot: SnapshotMeta, term_at: TermAt) -> None:
    """A log that has less than a snapshot is replaced by it; one that has its last entry learns what is committed."""
    need(at.role is not LEADER, "snapshots", "another leader in one term")
    need(to[:3] == (at.term, at.vote, FOLLOWER), "snapshots", "term or vote change, or it does not follow")
    if to[3:] == at[3:]:
        return
    index = snapshot.index
    need(index > at.commit_index, "snapshots", "it goes back behind what is committed")
    need(to.commit_index == index, "snapshots", "the commit index is not the snapshot's")
    if to[4:] == at[4:]:
        need(index <= at.last_index and term_at(index) == snapshot.term, "snapshots", "the log has another entry")
    else:
        need(to[4:] == (index, snapshot.term), "snapshots", "the log does not end with the snapshot")


def confirm(to: State, message: Message, taken: Taken | None, answer: Message, said: int) -> None:
    """One answer may confirm several appends, and what is committed already: never more than was compared.

    `said` is what an answer that waits for the same write has said before.
    """
    if taken is None:
        need(answer.reject, "batching", "the logs do not match, and it says that they do")
        return
    last = max(said, taken.last_sent if message.index >= to.commit_index else to.commit_index, taken.last_sent)
    need(not answer.reject, "batching", "the logs match, and it says that they do not")
    need(answer.index <= last, "batching", "it confirms more than it was sent")


def wait_for_disk(message: Message) -> None:
    """What promises something leaves with the answer of a write, not before."""
    kind = message.type
    promises = kind is MessageType.APP_RESP or kind is MessageType.VOTE_RESP
    need(not promises, "asynchronous storage", "a vote or an acknowledgement does not wait for the disk")


class Addition(NamedTuple):
    """Something that the product does and the specification has not."""

    name: str
    reason: str
    predicates: tuple[Callable[..., object], ...]


ADDITIONS: Final = (
    Addition(
        "pre-vote",
        "a node that comes back would end the term of a leader that all others hear (thesis §9.6)",
        (pre_vote, answer_pre_vote),
    ),
    Addition("learners", "a new member gets the log before it counts (thesis §4.2.1)", (is_quorum, stands)),
    Addition("joint membership", "members change while the cluster works (thesis §4.3)", (is_quorum,)),
    Addition("leases", "a leader answers reads without asking the others each time (thesis §6.4.1)", (promise,)),
    Addition(
        "check-quorum",
        "clients of a leader that is cut off would wait for it for ever (thesis §6.2)",
        (follow_again, hears_a_quorum),
    ),
    Addition("transfer", "a planned stop takes no election timeout (thesis §3.10)", (hand_over,)),
    Addition("heartbeats", "they must not wait behind entries, so they carry none", (heartbeat, handle_heartbeat)),
    Addition(
        "committed entries in votes",
        "a change of members could else be stuck: who has it committed may not lead, who may lead does not know it",
        (learn_committed,),
    ),
    Addition(
        "commit at a follower",
        "a follower's client waits one round trip and not two, where leader and follower are a majority",
        (tell_synced, commit_synced),
    ),
    Addition("snapshots", "a log that is cut cannot bring a member up to date (§7)", (handle_snapshot,)),
    Addition("batching", "one message and one sync serve many entries", (take, confirm)),
    Addition(
        "asynchronous storage",
        "nobody waits for a disk: a node's own vote and copy count when the write's answer comes (thesis §10.2.1)",
        (wait_for_disk,),
    ),
)
"""What the product adds to the specification, and why."""
