"""This node's pending proposals, with their retries, deadlines and cancellation.

A slow link or a busy leader is no reason to resend a proposal: that would make both slower. Instead, a proposal that
has been pending for long is probed with a *mark*: a 17-byte CANCEL of a seq that no command has. Proposals reach the
log in the order in which they were sent. So a proposal that was sent before a mark, and is not applied when the mark
is, was lost on the way. Only those are resent.

    sent   A  B  C  mark            log   A  C  mark      B is resent

After a leader change or a reconnect, pending proposals are resent at once if they are small, and probed otherwise.
Sessions make duplicates harmless.

A proposal is cancelled when its deadline passes. If it was never sent, it fails at once. Otherwise a CANCEL is
proposed, and whichever of the two comes first in the log decides. The outcome is unknown only if neither is applied in
time. A node that is catching up will learn the outcome, so it may wait longer (`behind_wait_s`).

Event loop thread only; nothing here awaits. Times are monotonic seconds, passed in by the caller.
"""

import asyncio
import math
import secrets
from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial
from operator import attrgetter
from typing import Final

from smtpraft.cluster.base import entry_format
from smtpraft.cluster.base.clock import passed_s
from smtpraft.cluster.base.durations import COMMIT_BUCKETS_S, Durations
from smtpraft.cluster.base.machine import UNFORESEEN
from smtpraft.cluster.commands.lane import Lane
from smtpraft.errors import Fatal, NotReplicated, OutcomeUnknown, Stopped
from smtpraft.types import NodeId

ASK_AFTER_S: Final = 1.0  # a proposal pending for this long is probed with a mark, and again at this interval
REPEAT_BYTES_MAX: Final = 1024 * 1024  # with more bytes pending, probe before resending to a new leader
OPEN_RETRY_S: Final = 1.0
GIVE_UP_AFTER_S: Final = 5.0  # how long after its deadline a cancelled command ends as OutcomeUnknown
PATIENCE_S: Final = 0.005  # how long a non-urgent proposal waits to share a batch with others
PROPOSE_BATCH_BYTES: Final = 1024 * 1024
"""The size at which a batch of proposals is closed, so that the leader can append it while the next is in transit."""


Done = Callable[[object, Exception | None], None]
"""A proposal's completion callback, called once on the event loop with the result or an error.

The error is NotReplicated, OutcomeUnknown or Stopped. The callback often runs inside a driver turn, so it must not
raise, and must not propose anything before the next turn.
"""
Committed = Callable[[], object]
"""A callback for when a command is committed and certain to be applied.

Called at most once, before `Done`, and under the same restrictions. The deadline no longer applies afterwards: the
result follows whenever the machine applies the command.
"""


@dataclass(slots=True, eq=False)
class Proposal:
    """One pending command, with its callbacks and deadline. `seq` is 0 until a session is open."""

    command: bytes
    began: float
    done: Done
    deadline: float
    give_up_after_s: float
    seq: int = 0
    handed_out: bool = False
    """True if the command was ever sent to a leader."""
    sent_at: float = 0.0
    """When the command was last sent; 0 while it waits in the outbox."""
    cancelling: bool = False
    predicted: Callable[[int], object] | None = None
    """Predicts the result from the entry's index. None if only the state machine can compute it."""
    committed: Committed | None = None
    """Called at commit. The result follows later; the caller does not wait for it."""

    @property
    def eager(self) -> bool:
        """True if the caller waits for the state machine's result."""
        return self.predicted is None and self.committed is None


@dataclass(slots=True)
class _Down:
    """A pending DOWN entry. `term` is the term in which this node decided it as leader; 0 for its own session."""

    payload: bytes
    term: int
    retry_at: float = 0.0


class Proposals:
    """The proposals of one node, in order."""

    def __init__(
        self,
        node: NodeId,
        *,
        max_pending_bytes: int,
        known: bytes = b"",
        random_bytes: Callable[[int], bytes] = secrets.token_bytes,
        clock: Callable[[], float] = passed_s,
    ) -> None:
        """`known` is the prefix of session nonces, which announces the levels that this node supports (`level.mark`).

        `random_bytes` supplies the rest of a nonce. Only the simulator overrides `random_bytes` and `clock`.
        """
        self.commit_times = Durations(COMMIT_BUCKETS_S)
        """Time from a proposal to its result, or to its commit if the caller does not wait for the machine."""
        self._clock = clock
        self._node = node
        self._known = known
        self._random_bytes = random_bytes
        self._max_pending_bytes = max_pending_bytes
        self._pending_bytes = 0
        self._eager = 0
        self._hurried = False
        self._unassigned: deque[Proposal] = deque()
        self._by_seq: dict[int, Proposal] = {}
        self._outbox: deque[Proposal] = deque()
        self.has_more = False
        """True if the last `take` left proposals behind, so it should be called again soon."""
        self._taken_at = 0.0
        self._marks: dict[int, float] = {}
        """Pending marks: seq -> time sent. Anything sent up to then precedes the mark in the log, or was lost."""
        self._mark_wanted = False
        self._marked_at = 0.0
        self._next_seq = 1
        self._nonce = self._new_nonce()
        self._open_at = 0.0
        self._wanted = False
        self.is_stalled = False
        """True while this node must not open a session, because the leader would give it no lease."""
        self._down: dict[int, _Down] = {}
        self._predicted: dict[int, tuple[int, object]] = {}
        """Commands with an early reply that are not applied yet, in log order: seq -> (index, predicted result)."""
        self._certain: dict[int, tuple[int, Proposal]] = {}
        """Commands reported as committed that are not applied yet, in log order: seq -> (index, proposal).

        They are never resent or cancelled, however long applying takes, and they do not hold back `done_below`.
        """
        self.session = 0
        """This node's open session according to the applied log; 0 if there is none."""
        self.lane = Lane(self, self._predicted, clock)
        """The fast path. It holds its commands until they commit or `_take_over` moves them here."""
        self.failed_count = 0
        """The number of proposals that ended with an error."""
        self.behind_wait_s = 0.0
        """The longest wait for the outcome of a cancelled command, while this node keeps applying entries."""
        self._applied_at = -math.inf

    def __len__(self) -> int:
        return len(self._unassigned) + len(self._by_seq) + len(self._certain) + len(self.lane)

    @property
    def waiting(self) -> bool:
        """True if a caller waits for the machine's result (not just for the commit), or a session is being opened."""
        return self._eager > 0 or self._wants_session()

    @property
    def nonce(self) -> bytes:
        """The nonce of this node's current or requested session."""
        return self._nonce

    @property
    def pending_bytes(self) -> int:
        """The total size of the pending commands."""
        return self._pending_bytes + self.lane.pending_bytes

    @property
    def first_began(self) -> float:
        """The time at which the session's oldest pending command was proposed; infinity if there is none."""
        first = next(iter(self._by_seq.values()), None)
        return min(self.lane.first_began, math.inf if first is None else first.began)

    def submit(
        self,
        command: bytes,
        loop: asyncio.AbstractEventLoop,
        deadline: float,
        give_up_after_s: float,
        predicted: Callable[[int], object] | None = None,
    ) -> asyncio.Future[object]:
        """Like `propose`, but return a future for the result. Cancelling the future does not cancel the command."""
        future: asyncio.Future[object] = loop.create_future()
        self.propose(command, partial(settle, future), deadline, give_up_after_s, predicted)
        return future

    def propose(
        self,
        command: bytes,
        done: Done,
        deadline: float,
        give_up_after_s: float,
        predicted: Callable[[int], object] | None = None,
        committed: Committed | None = None,
    ) -> None:
        """Queue `command`, and call `done` later with its result or an error.

        Pass at most one of `predicted` and `committed`. `predicted` predicts the result from the entry's index, so that
        `done` is called at commit; see `commit_replies`. `committed` is called at commit, and means that the result is
        not urgent.

        Raises:
            NotReplicated: too many bytes are pending already. `done` is not called.
        """
        if (pending_bytes := self.pending_bytes) and pending_bytes + len(command) > self._max_pending_bytes:
            raise NotReplicated(f"{pending_bytes} bytes of commands wait for a majority already")
        proposal = Proposal(
            command,
            self._clock(),
            done,
            deadline,
            give_up_after_s,
            predicted=predicted,
            committed=committed,
        )
        self._eager += proposal.eager
        self._pending_bytes += len(command)
        if self.session:
            self._assign(proposal)
        else:
            self._unassigned.append(proposal)

    def propose_in_lane(
        self, command: bytes, done: Done, deadline_s: float, predicted: Callable[[int], object]
    ) -> bool:
        """Like `propose`, but on the fast path. Return False, having changed nothing, if the command does not qualify.

        The fast path does not check deadlines: `sweep` takes its commands over after `ASK_AFTER_S`.
        """
        return deadline_s >= ASK_AFTER_S and self.lane.submit(command, done, predicted, deadline_s)

    def number_for_lane(self, lane_bytes: int) -> int:
        """Return the next seq, or 0 to refuse the command. `lane_bytes` is the lane's size including that command."""
        if not self.session or self._pending_bytes + lane_bytes > self._max_pending_bytes:
            return 0
        return self._next_number()

    def done_below(self) -> int:
        """Return the lowest pending seq of the session, including the fast path, or the next seq if none is pending.

        Every command carries this value, on either path. All nodes then forget lower seqs and skip any command that has
        one. If such a command were still pending, it would be lost after its client was told that it is safe.
        """
        return min(next(iter(self._by_seq), self._next_seq), self.lane.first_open or self._next_seq)

    def open_wanted(self) -> None:
        """Keep asking for a session whenever this node has none."""
        self._wanted = True

    def close_wanted(self) -> None:
        """Stop asking for a session, because this node is leaving."""
        self._wanted = False

    def take(self, now: float, leading_term: int = 0, in_company: bool = False) -> list[bytes]:
        """Dequeue the next batch of payloads to propose, oldest first. The list is empty if nothing is due.

        `leading_term` is the current term if this node is the leader, else 0. `in_company` means that other proposals
        go out anyway, so non-urgent ones can join them without an extra write or frame.
        """
        payloads: list[bytes] = []
        size_bytes = 0
        self.has_more = False
        if self._wants_session() and now >= self._open_at:
            self._open_at = now + OPEN_RETRY_S
            payloads.append(entry_format.encode_open(self._nonce, self._node))
        for down in self._down.values():
            # A leader that was paused decides on stale information, and may learn of its successor before it proposes.
            # It must not forward that DOWN: the successor may have granted the node a new lease.
            if now >= down.retry_at and down.term in (0, leading_term):
                down.retry_at = now + OPEN_RETRY_S
                payloads.append(down.payload)
        if not self.session or not (payloads or in_company or self._is_time()):
            return payloads
        self._hurried = False
        # Keep these times strictly increasing, so that they give the order of sending.
        self._taken_at = now = max(now, math.nextafter(self._taken_at, math.inf))
        outbox = self._outbox
        done_below = self.done_below()
        while size_bytes < PROPOSE_BATCH_BYTES:
            if self.lane.precedes(outbox[0].seq if outbox else self._next_seq):
                payload = self.lane.hand_out(self.session, done_below, now)
            elif not outbox:
                break
            elif (proposal := outbox.popleft()).seq in self._by_seq:
                payload = self._hand_out(proposal, done_below, now)
            else:
                continue
            payloads.append(payload)
            size_bytes += len(payload)
        self.has_more = bool(outbox) or self.lane.has_some
        if self._mark_wanted:
            payloads.append(self._mark(now))
        return payloads

    def _hand_out(self, proposal: Proposal, done_below: int, now: float) -> bytes:
        proposal.handed_out = True
        proposal.sent_at = now
        if proposal.cancelling:
            return entry_format.encode_cancel(self.session, proposal.seq)
        return entry_format.encode_command(self.session, proposal.seq, done_below, proposal.command)

    def _mark(self, now: float) -> bytes:
        """Register a mark and return its payload, which must be sent after all earlier payloads."""
        self._mark_wanted = False
        self._marked_at = now
        seq = self._next_number()
        self._marks[seq] = now
        return entry_format.encode_cancel(self.session, seq)

    @property
    def has_some(self) -> bool:
        """True if `take` may return something, now or later."""
        return bool(self._outbox or self._down) or self.lane.has_some or self._mark_wanted or self._wants_session()

    def _wants_session(self) -> bool:
        return self._wanted and not self.session and not self.is_stalled

    def hurry(self, then: Callable[[], object]) -> None:
        """Make any queued proposals due, and if there are some, call `then`. Call this after `PATIENCE_S`."""
        if self._outbox:
            self._hurried = True
            then()

    def _is_time(self) -> bool:
        """True if a proposal is urgent, or has waited long enough."""
        if self._mark_wanted or self.lane.has_some:
            return True
        if self._hurried:
            return bool(self._outbox)
        return any(proposal.committed is None or proposal.handed_out for proposal in self._outbox)

    def has_work(self, now: float) -> bool:
        """True if `take` has something to return now."""
        if self.session:
            return bool(self._down) or self._is_time()
        return (self._wants_session() and now >= self._open_at) or bool(self._down)

    def retry_all(self) -> None:
        """Recover proposals that may have been lost in a leader change or a reconnect.

        All pending proposals are resent, in order. If they are large, only those that a mark proves lost are resent: a
        leader that receives entries that it already has might become too busy to remain leader.
        """
        self._open_at = 0.0
        for down in self._down.values():
            down.retry_at = 0.0
        self._take_over()
        self._marks.clear()
        if self._pending_bytes > REPEAT_BYTES_MAX:
            self._mark_wanted = True
            return
        self._outbox = deque(self._by_seq.values())
        for proposal in self._outbox:
            proposal.sent_at = 0.0

    def _repeat_lost(self, marked_at: float) -> None:
        """Resend the pending proposals sent up to `marked_at`: their mark was applied, so they were lost."""
        for proposal in self._by_seq.values():
            if 0.0 < proposal.sent_at <= marked_at:
                proposal.sent_at = 0.0
                self._outbox.append(proposal)

    def propose_down(self, session: int, payload: bytes, leading_term: int = 0) -> bool:
        """Propose the end of `session` repeatedly, until it has ended. Return False if that is under way already.

        Only the leader may end another node's session, and only while it still leads in `leading_term`.
        """
        assert leading_term or session == self.session, f"session {session} is not this node's to end"
        down = _Down(payload, leading_term)
        return self._down.setdefault(session, down) is down

    def forget_downs(self) -> None:
        """Drop the pending DOWN entries, because this node is no longer the leader."""
        self._down.clear()

    def sessions_changed(self, open_sessions: dict[NodeId, int]) -> None:
        """Handle applied entries that opened or closed sessions. `open_sessions` maps each node to its session."""
        alive = set(open_sessions.values())
        self._down = {session: down for session, down in self._down.items() if session in alive}
        if self.session and open_sessions.get(self._node) != self.session:
            self._session_closed()

    def session_opened(self, session: int, nonce: bytes) -> None:
        """Start using a newly opened session, unless `nonce` shows that an earlier process requested it."""
        if nonce != self._nonce:
            return
        self.session = session
        while self._unassigned:
            self._assign(self._unassigned.popleft())

    def predict(self, seq: int, index: int) -> None:
        """Reply early, if possible, to our command `seq`, which is committed at `index` and certain to be applied."""
        proposal = self._of_number(seq)
        if proposal is None:
            return
        if (committed := proposal.committed) is not None:
            self.commit_times.add(self._clock() - proposal.began)
            del self._by_seq[seq]
            self._certain[seq] = index, proposal
            self._pending_bytes -= len(proposal.command)
            proposal.command = b""
            committed()
            return
        if proposal.predicted is None:
            return
        answer = proposal.predicted(index)
        if answer is UNFORESEEN:
            self.withdrawn(seq)
            return
        del self._by_seq[seq]
        self.commit_times.add(self._clock() - proposal.began)
        self._predicted[seq] = index, answer
        self._finish(proposal, answer)

    def withdrawn(self, seq: int) -> None:
        """Disable the early reply to our command `seq`, because a CANCEL or a possibly valid copy is committed."""
        if (proposal := self._of_number(seq)) is not None:
            self._eager += not proposal.eager
            proposal.predicted = proposal.committed = None

    def resolved(self, session: int, seq: int, result: object) -> None:
        """Deliver the result of our applied command `seq`, or check it against the early reply.

        Raises:
            Fatal: the machine's result differs from the early reply.
        """
        if session != self.session:
            return
        if seq not in self._predicted and (proposal := self._of_number(seq)) is not None:
            del self._by_seq[seq]
            self.commit_times.add(self._clock() - proposal.began)
            self._finish(proposal, result)
        elif seq in self._certain:
            self._finish(self._certain.pop(seq)[1], result)
        elif self._predicted:
            _, answer = self._predicted.pop(seq, (0, result))
            if answer != result:
                raise Fatal(
                    f"command {seq} of session {session} was answered {answer!r}; the machine answers {result!r}"
                )

    def applied(self, index: int) -> None:
        """Check the early replies, after all results up to `index` were passed to `resolved`.

        Raises:
            Fatal: a command that got an early reply, or was reported as committed, was not applied.
        """
        self._applied_at = self._clock()
        if self._predicted:
            seq, (at, answer) = next(iter(self._predicted.items()))
            if at <= index:
                raise Fatal(f"command {seq} of session {self.session} was answered {answer!r}, but not applied at {at}")
        if self._certain:
            seq, (at, _) = next(iter(self._certain.items()))
            if at <= index:
                raise Fatal(f"command {seq} of session {self.session} was called committed, but not applied at {at}")

    def overtaken(self, session: int, done_below: int, done: Collection[int]) -> None:
        """Fail the proposals whose outcome is hidden by an installed snapshot.

        `session` is our open session in the snapshot, or 0. Its seqs below `done_below` and those in `done` were either
        applied or cancelled, and the snapshot does not say which.
        """
        self._take_over()
        self._predicted.clear()  # the machine will never report these results
        for seq, proposal in list(self._by_seq.items()):
            if proposal.handed_out and (session != self.session or seq < done_below or seq in done):
                del self._by_seq[seq]
                self._fail(proposal, OutcomeUnknown("this node was behind, and a snapshot does not tell what became"))
        certain, self._certain = self._certain, {}
        for _, proposal in certain.values():
            self._fail(proposal, OutcomeUnknown("it is applied, but a snapshot does not tell with what answer"))

    def cancelled(self, session: int, seq: int) -> None:
        """Handle our applied CANCEL of `seq`: fail the command if it is still pending, or process the mark."""
        if session != self.session:
            return
        if (proposal := self._by_seq.pop(seq, None)) is not None:
            self._fail(proposal, NotReplicated("withdrawn: no majority answered in time"))
        elif (marked_at := self._marks.pop(seq, None)) is not None:
            self._repeat_lost(marked_at)

    def sweep(self, now: float) -> None:
        """Cancel overdue proposals, give up on overdue cancellations, and probe proposals that are pending for long."""
        long_ago = now - ASK_AFTER_S
        if self.lane.first_began <= long_ago:
            self._take_over()
        for _ in range(len(self._unassigned)):
            waiting = self._unassigned.popleft()
            if waiting.deadline <= now:
                self._fail(waiting, NotReplicated("no majority in time"))
            else:
                self._unassigned.append(waiting)
        for proposal in [proposal for proposal in self._by_seq.values() if now >= proposal.deadline]:
            self._overdue(proposal, now)
        if self._marked_at <= long_ago and any(0.0 < each.sent_at <= long_ago for each in self._by_seq.values()):
            self._mark_wanted = True

    def close(self) -> None:
        """Fail all pending proposals, because the node is stopping."""
        self.lane.close()
        self._take_over()
        certain = [proposal for _, proposal in self._certain.values()]
        for proposal in [*self._unassigned, *certain, *self._by_seq.values()]:
            if proposal.handed_out:
                self._fail(proposal, OutcomeUnknown("the node stopped before a majority answered"))
            else:
                self._fail(proposal, Stopped("the node is stopping"))
        self._unassigned.clear()
        self._by_seq.clear()
        self._certain.clear()
        self._outbox.clear()

    def _assign(self, proposal: Proposal) -> None:
        proposal.seq = self._next_number()
        self._by_seq[proposal.seq] = proposal
        self._outbox.append(proposal)

    def _next_number(self) -> int:
        self._next_seq += 1
        return self._next_seq - 1

    def _of_number(self, seq: int) -> Proposal | None:
        """Return our pending command `seq`, or None. If it is on the fast path, take over all commands from there."""
        if seq in self.lane:
            self._take_over()
        return self._by_seq.get(seq)

    def _take_over(self) -> None:
        """Move all commands from the fast path here, as if they had been passed to `propose`."""
        given = self.lane.give_back()
        if not given:
            return
        for each in given:
            done, predicted = each.waiter()
            deadline, handed_out_at = each.began + each.deadline_s, each.handed_out_at
            proposal = Proposal(each.command, each.began, done, deadline, GIVE_UP_AFTER_S, seq=each.seq)
            proposal.predicted = predicted
            proposal.handed_out = handed_out_at > 0.0
            proposal.sent_at = handed_out_at
            self._pending_bytes += len(proposal.command)
            self._by_seq[each.seq] = proposal
            if not proposal.handed_out:
                self._outbox.append(proposal)
        self._by_seq = dict(sorted(self._by_seq.items()))  # `done_below` relies on this order
        self._outbox = deque(sorted(self._outbox, key=attrgetter("seq")))

    def _new_nonce(self) -> bytes:
        return (self._known + self._random_bytes(entry_format.NONCE_BYTES))[: entry_format.NONCE_BYTES]

    def _session_closed(self) -> None:
        """Requeue the pending commands for a new session. Copies sent in the old one can no longer be applied."""
        self._take_over()
        self.session = 0
        self._nonce = self._new_nonce()
        self._open_at = 0.0
        self._outbox.clear()
        self._marks.clear()
        for proposal in self._by_seq.values():
            if proposal.cancelling:
                self._fail(proposal, NotReplicated("withdrawn: no majority answered in time"))
            else:
                proposal.handed_out = False
                proposal.sent_at = 0.0
                proposal.seq = 0
                self._unassigned.append(proposal)
        self._by_seq.clear()

    def note_arrival(self) -> None:
        """Record that a part of a large entry has arrived. For a late command, that counts as an applied entry."""
        self._applied_at = self._clock()

    def _overdue(self, proposal: Proposal, now: float) -> None:
        if not proposal.handed_out:
            del self._by_seq[proposal.seq]
            self._fail(proposal, NotReplicated("no majority in time"))
        elif proposal.cancelling:
            # The command's whole time counts anew from the last applied entry: one large append can take seconds.
            extension_s = min(self._applied_at - proposal.began, self.behind_wait_s - proposal.give_up_after_s)
            if now < proposal.deadline + extension_s:
                return
            # Later commands carry a `done_below` above this seq, so a copy that arrives after them is skipped.
            del self._by_seq[proposal.seq]
            self._fail(proposal, OutcomeUnknown("neither the command nor its withdrawal reached a majority in time"))
        else:
            proposal.cancelling = True
            proposal.deadline = now + proposal.give_up_after_s
            if proposal.sent_at:
                proposal.sent_at = 0.0
                self._outbox.append(proposal)

    def _finish(self, proposal: Proposal, result: object) -> None:
        self._pending_bytes -= len(proposal.command)
        self._eager -= proposal.eager
        proposal.done(result, None)

    def _fail(self, proposal: Proposal, error: Exception) -> None:
        self.failed_count += 1
        self._pending_bytes -= len(proposal.command)
        self._eager -= proposal.eager
        proposal.done(None, error)


def settle(future: asyncio.Future[object], result: object, error: Exception | None) -> None:
    """Resolve `future` with the arguments of a `Done` callback, unless it was cancelled."""
    if future.done():
        return
    if error is None:
        future.set_result(result)
    else:
        future.set_exception(error)
        future.exception()  # mark it as retrieved, in case the caller was cancelled
