"""What a snapshot must carry: the members as of its index (R16), and the term and vote of who installs it (R7)."""

from __future__ import annotations

from smtpraft.consensus import ConfState, SnapshotMeta
from smtpraft.simulator.violation import Violation
from smtpraft.storage import HardState
from smtpraft.types import NodeId


class SnapshotJudge:
    """The judge of one cluster."""

    def __init__(self) -> None:
        self._members: dict[int, ConfState] = {}

    def members_are(self, index: int, state: ConfState) -> None:
        """The entry at `index` has made these the members."""
        self._members[index] = state

    def sent(self, sender: NodeId, to: NodeId, meta: SnapshotMeta) -> None:
        """A snapshot is about to leave."""
        state = meta.conf_state
        if to not in {*state.voters, *state.learners, *state.voters_outgoing}:
            raise Violation("R16", f"{sender} sends {to} a snapshot in which that is no member")
        changed_at = max((index for index in self._members if index <= meta.index), default=0)
        if changed_at and self._members[changed_at] != state:
            raise Violation("R16", f"{sender} sends a snapshot of {meta.index} without the members of {changed_at}")

    def installs(self, node: NodeId, durable: HardState, new: HardState) -> None:
        """The log of `node` is about to begin behind a snapshot, with `new` in the place of `durable`."""
        if new.term < durable.term or (new.term == durable.term and durable.vote not in ("", new.vote)):
            raise Violation("R7", f"{node} installs a snapshot, and goes from {durable} to {new}")
