"""The consensus core of a simulated node, with every step checked against the specification.

Only steps that change a variable or need a response are checked in detail; most steps do neither.
"""

from collections.abc import Callable, Sequence
from random import Random

from smtpraft.consensus import (
    ConfChangeV2,
    Config,
    ConfState,
    HardState,
    Message,
    MessageType,
    Output,
    RawNode,
    Role,
    SnapshotMeta,
)
from smtpraft.consensus.election import TRANSFER
from smtpraft.fastlog import ENTRY_CONF_CHANGE_V2, Log, block_range
from smtpraft.storage.batch import HardState as StoredState
from smtpraft.tools.simulator import records
from smtpraft.tools.simulator.checkers import specification
from smtpraft.tools.simulator.checkers.specification import AppendResult, State, Unexplained, require
from smtpraft.tools.simulator.violation import Violation
from smtpraft.types import NO_NODE, NodeId

APP, APP_RESP, SNAP = MessageType.APP, MessageType.APP_RESP, MessageType.SNAP
HEARTBEAT, HEARTBEAT_RESP = MessageType.HEARTBEAT, MessageType.HEARTBEAT_RESP
VOTE, VOTE_RESP = MessageType.VOTE, MessageType.VOTE_RESP
PRE_VOTE, PRE_VOTE_RESP = MessageType.PRE_VOTE, MessageType.PRE_VOTE_RESP
TIMEOUT_NOW, SYNCED = MessageType.TIMEOUT_NOW, MessageType.SYNCED
STORAGE_APPEND, STORAGE_APPLY = MessageType.STORAGE_APPEND, MessageType.STORAGE_APPLY
FOLLOWER, PRE_CANDIDATE, CANDIDATE, LEADER = Role.FOLLOWER, Role.PRE_CANDIDATE, Role.CANDIDATE, Role.LEADER


def _ends_term(message: Message, at: State, to: State) -> bool:
    """True if this message of a later term must make the node move to that term.

    A pre-vote refers to a term that has not begun, and a vote request may be ignored.
    """
    kind = message.type
    if kind is PRE_VOTE or (kind is PRE_VOTE_RESP and not message.reject):
        return False
    return kind is not VOTE or to.term != at.term


class SpecifiedNode(RawNode):
    """A `RawNode` that checks each of its steps against the Raft specification.

    A call raises Violation if no action of the specification explains its effect.
    """

    def __init__(
        self,
        stored: StoredState,
        config: Config,
        log: Log,
        conf_state: ConfState,
        hard_state: HardState,
        applied: int,
        random: Random,
        snapshot_provider: Callable[[], SnapshotMeta | None],
        *,
        abstains_through: int = 0,
    ) -> None:
        """Take the arguments of `RawNode`, and `stored`: the term and vote on the disk, read independently."""
        RawNode.__init__(
            self,
            config,
            log,
            conf_state,
            hard_state,
            applied,
            random,
            snapshot_provider,
            abstains_through=abstains_through,
        )
        self.compacted_index = log.prev_index
        """The index up to which the core has been told that the log is compacted."""
        self.transfers = 0
        """The number of leadership transfers requested."""
        self._at = State(0, NO_NODE, FOLLOWER, 0, 0, 0)
        self._at = self._state()
        self._votes: dict[NodeId, bool] = {}
        """The responses to this node's current election or pre-vote."""
        self._led: set[int] = set()
        self._stood: set[int] = set()
        self._said = ("", 0, 0)
        """The recipient, term and index of the latest append acknowledgement since the last output."""
        self._told: dict[int, int] = {}
        """By term: the highest index that the leader has reported as synced."""
        self.ticks = 0
        """The number of ticks that the core has been given."""
        self._next_check = 0
        self._promised_at = 0
        """The tick of the last leader contact, or of startup. With read leases, either is a promise not to vote."""
        self._heard: dict[NodeId, int] = {}
        """On a leader: the tick of each member's last response."""
        try:
            specification.restart(self._at, stored.term, NodeId(stored.vote))
        except Unexplained as missing:
            self._refuse(None, self._at, missing)

    def _state(self) -> State:
        """Return the current state. If nothing has changed, this is the same object as the last checked state."""
        raft = self.raft
        log = raft.raftlog
        now = (raft.term, raft.vote, raft.role, log.commit_index, log.last_index, log.last_term)
        return self._at if now == self._at else State(*now)

    def _refuse(self, message: Message | None, to: State, missing: Unexplained) -> None:
        after = f" after {message}" if message is not None else ""
        text = f"{self.id}{after}: from {self._at} to {to}. Nearest action: {missing}"
        raise Violation("TLA", text) from None

    # Spontaneous actions.

    def tick(self) -> None:
        self.ticks += 1
        RawNode.tick(self)
        raft, at = self.raft, self._at
        if raft.role is FOLLOWER and at.role is FOLLOWER:
            return
        if raft.role is not at.role or raft.term != at.term:
            self._by_itself()
        self._asks_again()
        if raft.role is LEADER and self.ticks >= self._next_check:
            election_ticks = raft.config.election_ticks
            self._next_check = self.ticks + election_ticks
            self._heard[self.id] = self.ticks
            try:
                specification.check_quorum(self.ticks, self._heard, raft.tracker.membership, election_ticks)
            except Unexplained as missing:
                self._refuse(None, self._at, missing)

    def campaign(self) -> None:
        RawNode.campaign(self)
        self._by_itself()
        self._asks_again()

    def report_gone(self, peer: NodeId) -> None:
        RawNode.report_gone(self, peer)
        self._by_itself()
        self._asks_again()

    def step_down(self) -> None:
        RawNode.step_down(self)
        self._by_itself()

    def _asks_again(self) -> None:
        if self._at.role is PRE_CANDIDATE and not self.raft.tracker.votes:
            self._votes.clear()

    def propose(self, payloads: Sequence[bytes]) -> None:
        RawNode.propose(self, payloads)
        self._by_itself()

    def propose_conf_change(self, change: ConfChangeV2, kind: int = ENTRY_CONF_CHANGE_V2) -> None:
        RawNode.propose_conf_change(self, change, kind)
        self._by_itself()

    def apply_conf_change(self, change: ConfChangeV2) -> ConfState:
        state = RawNode.apply_conf_change(self, change)
        self._hears_all()  # New members count as recently active.
        self._by_itself()
        return state

    def compact(self, to_index: int) -> None:
        RawNode.compact(self, to_index)
        self.compacted_index = to_index

    def transfer_leader(self, to: NodeId) -> None:
        self.transfers += 1
        self._hears_all()  # A transfer restarts the check-quorum timer.
        RawNode.transfer_leader(self, to)

    def moved_by_round(self) -> None:
        """Check a step that the fast path made without a message: it commits when its write finishes."""
        self._by_itself()

    def _by_itself(self) -> None:
        """Check any state change since the last check as a spontaneous step, one that needs no received message."""
        to = self._state()
        if to is not self._at:
            try:
                self._explain(self._at, to)
            except Unexplained as missing:
                self._refuse(None, to, missing)
            self._at = to

    def _explain(self, at: State, to: State) -> None:
        """Explain the change from `at` to `to` as a sequence of actions that need no further message.

        Raises:
            Unexplained: there is no such sequence.
        """
        raft = self.raft
        membership = raft.tracker.membership
        if to.role is not at.role:
            middle = State(at.term, at.vote, to.role, *at[3:])
            if to.role is LEADER:
                specification.become_leader(at, middle, membership, self._votes)
                self._led.add(to.term)
                self._hears_all()
            elif to.role is FOLLOWER:
                specification.step_down(at, middle)
            elif to.role is PRE_CANDIDATE:
                specification.may_campaign(membership, self.id)
                specification.pre_vote(at, middle)
                self._votes.clear()
            at = middle if to.role is not CANDIDATE else at
        if to.term != at.term:
            middle = State(to.term, to.vote, to.role, *at[3:])
            specification.may_campaign(membership, self.id)
            specification.timeout(at, middle, self.id)
            self._votes.clear()
            self._stood.add(to.term)
            at = middle
        if to.commit_index != at.commit_index:
            middle = State(*at[:3], to.commit_index, *at[4:])
            if at.role is FOLLOWER:
                specification.commit_synced(at, middle, self._told.get(at.term, 0), self.stable_index, self.log.term)
            else:
                matched = {node: progress.match_index for node, progress in raft.tracker.progress.items()}
                specification.advance_commit_index(at, middle, membership, matched, self.log.term)
            at = middle
        if to.last_index != at.last_index:
            specification.client_request(at, to)
            at = to
        specification.drop_message(at, to)

    def _hears_all(self) -> None:
        self._heard = dict.fromkeys(self.raft.tracker.progress, self.ticks)

    # Receiving messages.

    def step(self, message: Message) -> None:
        kind, at, term = message.type, self._at, message.term
        if kind is HEARTBEAT_RESP and term == at.term:
            self._heard[message.sender] = self.ticks
            RawNode.step(self, message)  # This must change nothing; if it does, the next check fails.
            return
        raft = self.raft
        before, sent = len(raft.after_append), len(raft.messages)
        taken: AppendResult | None = None
        matched = 0
        if kind is APP:
            taken = self._take(at, message)
        elif kind is APP_RESP:
            progress = raft.tracker.progress.get(message.sender)
            matched = progress.match_index if progress is not None else -1
        elif kind is SYNCED:
            self._told[term] = max(self._told.get(term, 0), message.index)
        elif kind is MessageType.TRANSFER_LEADER:
            self._hears_all()
        try:
            RawNode.step(self, message)
        except Exception:
            self._by_itself()
            raise
        to = self._state()
        if to is at:
            if not term:
                return
            if kind is HEARTBEAT and term == at.term and message.commit <= at.commit_index:
                self._promised_at = self.ticks
                return
        answer = raft.after_append[-1] if len(raft.after_append) > before else None
        try:
            if term > at.term and _ends_term(message, at, to):
                at = specification.update_term(at, message)
                self._votes.clear()
            if term < at.term and term:
                if kind is PRE_VOTE:
                    specification.answer_pre_vote(at, to, message, answer)
                else:
                    specification.drop_stale_response(at, to, message)
                    if kind is APP or kind is HEARTBEAT:
                        specification.reject_stale_request(at, message, answer)
            elif kind is APP:
                self._appended(at, to, message, taken)
            elif kind is APP_RESP:
                self._acknowledged(at, to, message, matched)
                for told in raft.messages[sent:]:
                    if told.type is SYNCED:
                        self._tells_synced(to, told)
            elif kind is HEARTBEAT:
                specification.handle_heartbeat(at, to, message)
                self._promised_at = self.ticks
            elif kind is VOTE or kind is PRE_VOTE:
                self._asked(at, to, message, answer)
            elif kind is VOTE_RESP or kind is PRE_VOTE_RESP:
                self._voted(at, to, message)
            elif kind is SNAP and message.snapshot is not None:
                specification.handle_snapshot(at, to, message.snapshot, self.log.term)
            else:
                self._explain(at, to)
        except Unexplained as missing:
            self._refuse(message, to, missing)
        self._at = to

    def _take(self, at: State, message: Message) -> AppendResult | None:
        """Return the expected result of an append; None if the log does not match, or the message's term is stale."""
        log, index = self.log, message.index
        if message.term < at.term or index > at.last_index:
            return None
        if index < at.commit_index:
            return AppendResult(index, at.last_index, at.last_term)  # A stale append: the node has committed more.
        if log.term(index) != message.log_term:
            return None
        if not message.block:
            return AppendResult(index, at.last_index, at.last_term)
        if index == at.last_index:
            _, _, last, last_term = block_range(message.block)
            return AppendResult(last, last, last_term)
        entries = [(each, mark.term) for each, mark in records.marks([message.block])]
        return specification.take(at, message, entries, log.term)

    def _appended(self, at: State, to: State, message: Message, taken: AppendResult | None) -> None:
        specification.handle_append_entries_request(at, to, message, taken)
        self._promised_at = self.ticks
        if specification.is_commit_notice(at, to, message):
            return
        answers = self.raft.after_append
        require(bool(answers) and answers[-1].to == message.sender, "HandleAppendEntriesRequest", "no answer")
        answer = answers[-1]
        to_whom, term, said = self._said
        if (to_whom, term) != (message.sender, to.term):
            said = 0
        specification.confirm(to, message, taken, answer, said)
        if not answer.reject:
            self._said = (message.sender, to.term, answer.index)

    def _acknowledged(self, at: State, to: State, message: Message, matched: int) -> None:
        progress = self.raft.tracker.progress.get(message.sender)
        if matched >= 0 and at.role is LEADER and to.role is LEADER and progress is not None:
            specification.handle_append_entries_response(at, message, matched, progress.match_index)
            self._heard[message.sender] = self.ticks
        if to is not at:
            self._explain(at, to)

    def _tells_synced(self, at: State, message: Message) -> None:
        tracker = self.raft.tracker
        specification.tell_synced(at, message, tracker.membership, tracker.progress[self.id].match_index)

    def _asked(self, at: State, to: State, message: Message, answer: Message | None) -> None:
        config = self.raft.config
        promised = config.lease_reads and self.ticks - self._promised_at < config.election_ticks
        if promised and message.context != TRANSFER:
            specification.promise(self._at, to, message, answer)
            return
        if message.type is PRE_VOTE:
            specification.answer_pre_vote(at, to, message, answer)
        elif to.term < message.term:
            specification.drop_message(at, to)
        else:
            specification.handle_request_vote_request(at, to, message, answer)

    def _voted(self, at: State, to: State, message: Message) -> None:
        counts = CANDIDATE if message.type is VOTE_RESP else PRE_CANDIDATE
        if at.role is counts:
            if to.commit_index != at.commit_index:
                middle = State(*at[:3], to.commit_index, *at[4:])
                specification.learn_committed(at, middle, message, self.log.term)
                at = middle
            if message.type is VOTE_RESP:
                specification.handle_request_vote_response(at, at, message)
            self._votes.setdefault(message.sender, not message.reject)
            if to.role is CANDIDATE and counts is PRE_CANDIDATE:
                granted = [node for node, vote in self._votes.items() if vote]
                enough = specification.is_quorum(self.raft.tracker.membership, granted)
                require(enough, "pre-vote", f"{', '.join(granted) or 'nobody'}: no quorum would vote so")
        self._explain(at, to)

    # Sending messages.

    def ready(self) -> Output:
        output = RawNode.ready(self)
        self.handed_out(output.messages)
        return output

    def handed_out(self, messages: Sequence[Message]) -> None:
        """Check outgoing messages against the specification: those of an `Output`, or of the fast path."""
        self._said = ("", 0, 0)
        try:
            for message in messages:
                kind = message.type
                if kind is not STORAGE_APPEND and kind is not STORAGE_APPLY and kind is not HEARTBEAT_RESP:
                    self._says(kind, message)
        except Unexplained as missing:
            self._refuse(message, self._at, missing)

    def _says(self, kind: MessageType, message: Message) -> None:
        at = self._at
        if kind is APP or kind is HEARTBEAT or kind is SNAP or kind is TIMEOUT_NOW:
            if message.term != at.term or at.role is not LEADER:
                # The message was queued while its sender was still the leader.
                require(message.term in self._led, "AppendEntries", "it never led that term")
            elif kind is APP:
                specification.append_entries(at, message, self.log.prev_index, self.log.term)
            elif kind is HEARTBEAT:
                progress = self.raft.tracker.progress.get(message.to)
                if progress is not None:
                    specification.heartbeat(at, message, progress.match_index)
            elif kind is TIMEOUT_NOW:
                specification.hand_over(at, message, self.raft.tracker.membership)
        elif kind is VOTE:
            if message.term == at.term and at.role is CANDIDATE:
                specification.request_vote(at, message)
            else:
                require(message.term in self._stood, "RequestVote", "it never stood for election in that term")
        else:
            specification.wait_for_disk(message)
