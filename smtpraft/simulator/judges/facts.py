"""What a judge may ask of a node: a machine with its disk, and the process on it."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Protocol

from smtpraft.cluster.membership.members import Member
from smtpraft.cluster.membership.roster import Roster
from smtpraft.consensus import RawNode
from smtpraft.fastlog import Log
from smtpraft.simulator.plan import Plan
from smtpraft.simulator.records import Mark
from smtpraft.storage import HardState
from smtpraft.types import NodeId


class Machine(Protocol):
    """What outlives the process."""

    id: NodeId
    mirror: Mirror
    member: Member
    damaged: bool
    """Its disk lost something by itself, and not all of it is back."""
    stranger: bool
    """Its directory is none that it has ever read of as a member's."""
    write_failed: bool
    applied: int
    replays_to: int
    """Up to here its machine is given entries again: its log had lost some of what it has."""

    @property
    def process(self) -> Process | None:
        """What runs on it."""


class Process(Protocol):
    """A node as it runs. What judges have seen of it, they note on it."""

    id: NodeId
    core: RawNode
    log: Log
    plan: Plan
    roster: Roster
    seen_commit: int
    seen_term: int
    led_term: int

    @property
    def host(self) -> Machine:
        """Where it runs."""


@dataclass(slots=True)
class LogWrite:
    """What one submission to the log's writer holds."""

    hard_state: HardState | None
    first: int
    entries: list[Mark]


class Before:
    """A node as it was when a request for its vote came. `silence_ticks`: since it heard its leader."""

    __slots__ = ("last", "leader", "silence_ticks", "term", "vote")

    def __init__(self, core: RawNode, silence_ticks: int) -> None:
        self.term, self.vote, self.leader = core.term, core.vote, core.leader_id
        self.last = (core.log.last_term, core.log.last_index)
        self.silence_ticks = silence_ticks


@dataclass(slots=True)
class Mirror:
    """One node's log as seen from outside: as handed to its disk, and as synced. Both begin after `base`."""

    base: int = 0
    base_term: int = 0
    log_base: int = 0
    """Before this a snapshot is on its way to the disk; else as `base`."""
    log_base_term: int = 0
    installing: tuple[int, int, HardState] | None = None
    """The log is about to begin after this index of this term: after a crash it does, or it does not."""
    log: dict[int, Mark] = field(default_factory=dict)
    log_last: int = 0
    durable: dict[int, Mark] = field(default_factory=dict)
    durable_last: int = 0
    hard_state: HardState = field(default_factory=HardState)
    reached: dict[int, int] = field(default_factory=dict)
    """By term: the last index that was durable when that was this node's term, and had not been replaced in it."""
    writing: tuple[LogWrite, ...] = ()
    """What is being written: after a crash it is there, or it is not."""
    lost: dict[int, Mark] = field(default_factory=dict)
    """What was synced, and the disk has lost by itself: until it is back this node helps to elect nobody."""
    lost_base: int = 0
    """So was all up to here."""
    applied_durable: int = 0
    """What the state machine had vouched for when the log was cut."""

    def has_durable(self, index: int, mark: Mark) -> bool:
        """True if this node would have the entry after a crash."""
        return index <= self.base or self.durable.get(index) == mark

    def vouches_for(self, index: int, mark: Mark) -> bool:
        """True if this node can vote for no candidate that lacks the entry."""
        return self.has_durable(index, mark) or self.lost.get(index) == mark or index <= self.lost_base
