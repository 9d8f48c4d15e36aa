"""The fast path for commands whose result is predictable: its pure-Python implementation, and the loader for `_lane`.

Each `Proposals` owns one `Lane`. The lane only queues commands and replies to them at commit. `Proposals` assigns
sequence numbers, computes `done_below`, and takes over the pending commands after a leader change, at the end of the
session, or when a commit is late. `PlainLane` is used if `_lane` is not built or is disabled.

`Node.propose` and the simulator work with either implementation, and a seed gives the same history with both. The SMTP
fast path needs the compiled one.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import inf
from typing import TYPE_CHECKING, Final, Protocol

from smtpraft import fastlog, lane
from smtpraft.cluster.base import envelope
from smtpraft.cluster.base.clock import passed_s
from smtpraft.cluster.base.durations import Durations

_Done = Callable[[object, Exception | None], None]
_Foreseen = Callable[[int], object]


class LaneOwner(Protocol):
    """The part of `Proposals` that `Lane` uses."""

    commit_times: Durations

    def number_for_lane(self, lane_bytes: int) -> int:
        """Return the next seq, or 0 to refuse the command. `lane_bytes` is the lane's size including that command."""


@dataclass(slots=True)
class LaneProposal:
    """A command on the fast path. Times are in seconds, on the node's clock."""

    seq: int
    command: bytes
    began: float
    deadline_s: float
    """Seconds after `began` at which the command is cancelled."""
    _done: _Done
    _foreseen: _Foreseen
    handed_out_at: float = 0.0
    """When the command was sent to the leader; 0 if it has not been sent."""

    def waiter(self) -> tuple[_Done, _Foreseen]:
        """Return the `done` and `foreseen` callbacks for `Proposals.propose`."""
        return self._done, self._foreseen


class PlainLane:
    """One node's fast path for commands, in pure Python."""

    def __init__(
        self, proposals: LaneOwner, foreseen: dict[int, tuple[int, object]], clock: Callable[[], float] = passed_s
    ) -> None:
        """`proposals` and `clock` belong to the same node.

        `foreseen` is shared with `proposals`. It maps the seq of each command that got an early reply, and is not
        applied yet, to its index and predicted result.
        """
        self._clock = clock
        self._proposals = proposals
        self._foreseen = foreseen
        self._open: dict[int, LaneProposal] = {}
        self._outbox: deque[LaneProposal] = deque()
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
        return bool(self._outbox)

    @property
    def first_open(self) -> int:
        """The lowest seq of an uncommitted fast-path command, or 0 if there is none."""
        return next(iter(self._open), 0)

    @property
    def first_began(self) -> float:
        """The time at which the oldest uncommitted command was proposed; infinity if there is none."""
        return self._open[self.first_open].began if self._open else inf

    def submit(self, command: bytes, done: _Done, foreseen: _Foreseen, deadline_s: float) -> bool:
        """Queue a command and return True, or change nothing and return False if it must go through `Proposals`."""
        if self._closed or self.want_turn is None:
            return False
        pending_bytes = self.pending_bytes + envelope.COMMAND_HEADER_BYTES + len(command)
        if not (seq := self._proposals.number_for_lane(pending_bytes)):
            return False
        self.pending_bytes = pending_bytes
        self._open[seq] = LaneProposal(seq, command, self._clock(), deadline_s, done, foreseen)
        if not self._outbox:
            self.want_turn()
        self._outbox.append(self._open[seq])
        return True

    def hand_out(self, session: int, done_below: int, now: float, bytes_max: int) -> list[bytes]:
        """Dequeue the payloads to propose, oldest first, until their total size reaches `bytes_max`."""
        payloads = []
        while self._outbox and bytes_max > 0:
            proposal = self._outbox.popleft()
            proposal.handed_out_at = now
            payloads.append(envelope.encode_command(session, proposal.seq, done_below, proposal.command))
            bytes_max -= len(payloads[-1])
        return payloads

    def committed(self, span: bytes | memoryview, session: int) -> Sequence[tuple[int, int, bytes | None]]:
        """Reply to the fast-path commands in `span`, and return the other entries as `fastlog.proposed` does.

        Commands that follow an OPEN, CANCEL or DOWN entry are returned too, for `CommitReplies` to decide.
        """
        entries = fastlog.proposed(span, session)
        if not self._open:
            return entries
        others, certain = [], True
        for index, number, payload in entries:
            if payload is None and certain and number in self._open:
                self._answer(self._open.pop(number), index)
                continue
            others.append((index, number, payload))
            if payload and number == fastlog.ENTRY_NORMAL and payload[0] in envelope.OF_SESSIONS:
                certain = False
        return others

    def _answer(self, proposal: LaneProposal, index: int) -> None:
        self.pending_bytes -= envelope.COMMAND_HEADER_BYTES + len(proposal.command)
        done, foreseen = proposal.waiter()
        answer = foreseen(index)
        done(answer, None)
        self._foreseen[proposal.seq] = index, answer
        self._proposals.commit_times.add(self._clock() - proposal.began)

    def give_back(self) -> Sequence[LaneProposal]:
        """Remove and return all uncommitted commands, oldest first."""
        given = list(self._open.values())
        self._open.clear()
        self._outbox.clear()
        self.pending_bytes = 0
        return given

    def close(self) -> None:
        """Refuse all further commands."""
        self._closed = True


if TYPE_CHECKING:
    Lane = PlainLane
else:
    Lane = PlainLane
    if lane.ENABLED:
        try:
            from smtpraft.cluster.commands._lane import Lane
        except ModuleNotFoundError as error:
            if error.name != "smtpraft.cluster.commands._lane":
                raise

COMPILED: Final = Lane is not PlainLane
"""True if `Lane` is the compiled implementation, which the SMTP fast path needs."""

__all__ = ["COMPILED", "Lane", "LaneProposal", "PlainLane"]
