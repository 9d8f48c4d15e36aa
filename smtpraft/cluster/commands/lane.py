"""The door to the lane: usual commands of this node that go to the log, and are answered at the commit, in C.

`Proposals` has one, and does for it all that is not usual: it gives numbers, says `done_below`, and goes on with what
the lane gives back, be it after a change of leader, at the end of the session or because a commit is late. Where
`_lane` is not built or not asked for, its plain twin stands in its place. `Node.propose` and the simulator send
commands through either twin. The front of a session needs the compiled one; a seed has one history with and without.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import inf
from typing import TYPE_CHECKING, Final, Protocol

from smtpraft import fastlog, lane
from smtpraft.cluster.clock import passed_s
from smtpraft.cluster.commands import envelope
from smtpraft.cluster.durations import Durations

_Done = Callable[[object, Exception | None], None]
_Foreseen = Callable[[int], object]


class LaneOwner(Protocol):
    """What the lane needs of `Proposals`."""

    commit_times: Durations

    def number_for_lane(self, lane_bytes: int) -> int:
        """Return the number of the lane's next command, with which it has `lane_bytes`; 0: it may take none now."""


@dataclass(slots=True)
class LaneProposal:
    """A command in the lane. Times are seconds of the node's clock."""

    seq: int
    command: bytes
    began: float
    deadline_s: float
    """How long after `began` it is withdrawn."""
    _done: _Done
    _foreseen: _Foreseen
    handed_out_at: float = 0.0
    """When it was given to the leader; 0: it was not."""

    def waiter(self) -> tuple[_Done, _Foreseen]:
        """Return `done` and `foreseen` of `Proposals.propose`."""
        return self._done, self._foreseen


class PlainLane:
    """The lane of one node, in Python."""

    def __init__(
        self, proposals: LaneOwner, foreseen: dict[int, tuple[int, object]], clock: Callable[[], float] = passed_s
    ) -> None:
        """`proposals` are those of the same node, `foreseen` what it has answered and the machine has not said yet:
        by number, the index and the answer. `clock` is the node's.
        """
        self._clock = clock
        self._proposals = proposals
        self._foreseen = foreseen
        self._open: dict[int, LaneProposal] = {}
        self._outbox: deque[LaneProposal] = deque()
        self._closed = False
        self.pending_bytes = 0
        """Bytes of the payloads that are not committed."""
        self.want_turn: Callable[[], object] | None = None
        """Called when something waits to be handed out, after nothing did. Until it is set the lane takes nothing."""

    def __len__(self) -> int:
        return len(self._open)

    def __contains__(self, seq: int) -> bool:
        return seq in self._open

    @property
    def has_some(self) -> bool:
        """True if a command waits to be handed out."""
        return bool(self._outbox)

    @property
    def first_open(self) -> int:
        """The least number of a command in the lane that is not committed; 0: there is none."""
        return next(iter(self._open), 0)

    @property
    def first_began(self) -> float:
        """When the oldest command in the lane was proposed."""
        return self._open[self.first_open].began if self._open else inf

    def submit(self, command: bytes, done: _Done, foreseen: _Foreseen, deadline_s: float) -> bool:
        """Take a command, and return True; False: it is for `Proposals`, and nothing has changed."""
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
        """Return the payloads that wait, oldest first, up to the one that exceeds `bytes_max`."""
        payloads = []
        while self._outbox and bytes_max > 0:
            proposal = self._outbox.popleft()
            proposal.handed_out_at = now
            payloads.append(envelope.encode_command(session, proposal.seq, done_below, proposal.command))
            bytes_max -= len(payloads[-1])
        return payloads

    def committed(self, span: bytes | memoryview, session: int) -> Sequence[tuple[int, int, bytes | None]]:
        """As `fastlog.proposed`, without the commands of the lane: they are answered here.

        Behind an entry that opens or ends a session, or withdraws a command, none is: there `CommitReplies` decides.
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
        """Return all that is not committed, oldest first; the lane knows it no more."""
        given = list(self._open.values())
        self._open.clear()
        self._outbox.clear()
        self.pending_bytes = 0
        return given

    def close(self) -> None:
        """Take nothing more."""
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
"""True if the lane is the compiled one, which takes mail from the front of a session."""

__all__ = ["COMPILED", "Lane", "LaneProposal", "PlainLane"]
