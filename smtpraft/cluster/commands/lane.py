"""The fast path for commands whose result is predictable, from the proposal to the reply at commit.

Each `Proposals` owns one `Lane`. The lane only queues commands and replies to them at commit. `Proposals` assigns
sequence numbers, computes `done_below`, and takes over the pending commands after a leader change, at the end of the
session, when a commit is late, or when a result is `UNFORESEEN`.

`Node.propose` and the simulator use this module, compiled or not.
"""

import sys
from collections.abc import Callable, Sequence
from math import inf
from typing import Final, Protocol

from smtpraft import compiled
from smtpraft.cluster.base.clock import passed_s
from smtpraft.cluster.base.entry_format import COMMAND_HEADER_BYTES, OF_SESSIONS
from smtpraft.cluster.base.machine import UNFORESEEN
from smtpraft.fastlog import ENTRY_NORMAL, fill_command_header, proposed
from smtpraft.runtime.histogram import Histogram

__all__ = ["COMPILED", "Lane", "LaneProposal"]

COMPILED: Final = compiled.FAST_PATH and compiled.is_compiled(sys.modules[__name__])
"""True if this module is compiled, and the fast path is enabled."""

_EMPTY_HEADER: Final = bytes(COMMAND_HEADER_BYTES)

_Done = Callable[[object, Exception | None], None]
_Predicted = Callable[[int], object]


class LaneOwner(Protocol):
    """The part of `Proposals` that `Lane` uses."""

    @property
    def commit_times(self) -> Histogram:
        """The seconds from proposal to commit."""

    def number_for_lane(self, lane_bytes: int) -> int:
        """Return the next seq, or 0 to refuse the command. `lane_bytes` is the lane's size including that command."""


class LaneProposal:
    """One command on the fast path, and the caller that waits for it. Times are on the node's clock."""

    def __init__(self, command: bytes, done: _Done, predicted: _Predicted, deadline_s: float) -> None:
        self._done = done
        self._predicted = predicted
        self.payload = b"".join((_EMPTY_HEADER, command))
        """Space for the command header, then the command. Not shared: `Lane.hand_out` fills the header in place."""
        self.deadline_s = deadline_s
        """Seconds after `began` at which the command is cancelled."""
        self.seq = 0
        self.began = 0.0
        self.handed_out_at = 0.0
        """When the command was sent to the leader; 0 if it has not been sent."""

    @property
    def command(self) -> bytes:
        """The command for the state machine, without its header."""
        return self.payload[COMMAND_HEADER_BYTES:]

    def commit(self, index: int) -> object:
        """Reply to the caller and return the predicted result: the command is committed at `index` and will apply.

        This runs inside a driver turn, so it must be quick, must not raise, and must not propose anything. It may
        return `UNFORESEEN` without a reply.
        """
        result = self._predicted(index)
        if result is not UNFORESEEN:
            self._done(result, None)
        return result

    def waiter(self) -> tuple[_Done, _Predicted]:
        """Return the `done` and `predicted` callbacks for `Proposals.propose`."""
        return self._done, self._predicted


class Lane:
    """One node's fast path for commands."""

    def __init__(
        self, proposals: LaneOwner, predicted: dict[int, tuple[int, object]], clock: Callable[[], float] = passed_s
    ) -> None:
        """`proposals` and `clock` belong to the same node.

        `predicted` is shared with `proposals`. It maps the seq of each command that got an early reply, and is not
        applied yet, to its index and predicted result.
        """
        self._clock = clock
        self._proposals = proposals
        self._predicted = predicted
        self._open: dict[int, LaneProposal] = {}  # uncommitted proposals by seq, oldest first
        self._outbox: list[LaneProposal] = []
        self._closed = False
        self.pending_bytes = 0
        """The total payload size of the uncommitted commands."""
        self.want_turn: Callable[[], object] | None = None
        """Callback for when the outbox becomes non-empty. The lane refuses all commands until this is set."""

    def __len__(self) -> int:
        return len(self._open)

    def __contains__(self, seq: int) -> bool:
        return seq in self._open

    @property
    def has_some(self) -> bool:
        """True if a command is waiting to be sent to the leader."""
        return len(self._outbox) > 0

    @property
    def first_open(self) -> int:
        """The lowest seq of an uncommitted fast-path command, or 0 if there is none."""
        for seq in self._open:
            return seq
        return 0

    @property
    def first_began(self) -> float:
        """The time at which the oldest uncommitted command was proposed; infinity if there is none."""
        return self._open[self.first_open].began if self._open else inf

    def submit(self, command: bytes, done: _Done, predicted: _Predicted, deadline_s: float) -> bool:
        """Queue a command and return True, or change nothing and return False if it must go through `Proposals`."""
        if self._closed or self.want_turn is None:
            return False
        proposal = LaneProposal(command, done, predicted, deadline_s)
        pending_bytes = self.pending_bytes + len(proposal.payload)
        seq = self._proposals.number_for_lane(pending_bytes)
        if not seq:
            return False
        proposal.seq = seq
        proposal.began = self._clock()
        self._open[seq] = proposal
        self.pending_bytes = pending_bytes
        if not self._outbox:
            self.want_turn()
        self._outbox.append(proposal)
        return True

    def precedes(self, seq: int) -> bool:
        """True if a command that is older than `seq` is waiting to be sent to the leader."""
        if not self._outbox:
            return False
        proposal = self._outbox[0]
        return proposal.seq < seq

    def hand_out(self, session: int, done_below: int, now: float) -> bytes:
        """Dequeue the oldest command that is waiting to be sent, and return its payload."""
        proposal = self._outbox.pop(0)
        proposal.handed_out_at = now
        return fill_command_header(proposal.payload, session, proposal.seq, done_below)

    def committed(self, span: bytes | memoryview, session: int) -> Sequence[tuple[int, int, bytes | None]]:
        """Reply to the fast-path commands in `span`, and return the other entries as `fastlog.proposed` does.

        Commands that follow an OPEN, CANCEL or DOWN entry are returned too, for `CommitReplies` to decide. So are a
        command whose result is `UNFORESEEN`, and those after it, which may include a copy of it.
        """
        entries = proposed(span, session)
        if not self._open:
            return entries
        others = []
        certain = True
        now = self._clock()
        for entry in entries:
            index, number, payload = entry
            proposal = self._open.pop(number, None) if certain and payload is None else None
            if proposal is not None:
                size_bytes = len(proposal.payload)
                result = proposal.commit(index)
                if result is not UNFORESEEN:
                    self.pending_bytes -= size_bytes
                    self._predicted[number] = index, result
                    observe(self._proposals.commit_times, now - proposal.began)
                    continue
                self._open = dict(sorted([*self._open.items(), (number, proposal)]))
                certain = False
            others.append(entry)
            if payload and number == ENTRY_NORMAL and payload[0] in OF_SESSIONS:
                certain = False
        return others

    def give_back(self) -> Sequence[LaneProposal]:
        """Remove and return all uncommitted commands, oldest first."""
        given = list(self._open.values())
        self._open = {}
        self._outbox = []
        self.pending_bytes = 0
        return given

    def close(self) -> None:
        """Refuse all further commands."""
        self._closed = True


def observe(histogram: Histogram, value: float) -> int:
    """Do what `Histogram.observe` does, without a Python call when compiled. Returns 0, as C's success."""
    counts = histogram.counts
    place = 0
    for bound in histogram.bounds:
        if value <= bound:
            break
        place += 1
    counts[place] += 1
    histogram.sum += value
    return 0
