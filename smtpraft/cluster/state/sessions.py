"""Who may speak through the log, and what was already said: the part of every node's state that makes a retry harmless.

Deterministic: a function of the log alone, run beside the state machine on the apply thread and stored with it in one
transaction (as `notes`). A session belongs to one node; it begins with an OPEN entry, whose index is its id, and ends
with a DOWN entry or with the node's next OPEN. A command counts only while its session is open and its seq is new.

The members (`members.py`) are kept beside the sessions, in the same notes, and so is the cluster's level (`level.py`).
Notes are MessagePack: [version, sessions, members, level]. Version 1 has no members, 2 no level; it is written as long
as the level is the first release's, which can read no other.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

import msgspec

from smtpraft.cluster.base import envelope
from smtpraft.cluster.base.level import FIRST, LEVEL, UPGRADE, Level, check, common, said_by
from smtpraft.cluster.base.machine import Command, Item, NodeDown, NodeUp, Raised, Skipped
from smtpraft.cluster.state.members import Changed, KnownMembers, Members
from smtpraft.errors import NewerFormat
from smtpraft.types import NodeId, node_order
from smtpraft.versions import NOTES, check_version

log = logging.getLogger("smtpraft.cluster.sessions")

ANY_MACHINE: Final = Level(LEVEL, 1 << 16)
"""This release, with a state machine that is not asked."""


@dataclass(slots=True)
class Session:
    """One node's session. `done` are the seqs at or above `done_below` that were applied or cancelled."""

    id: int
    node: NodeId
    nonce: bytes
    done_below: int = 0
    done: set[int] = field(default_factory=set)


class _Notes(msgspec.Struct, array_like=True):
    version: int
    sessions: list[tuple[int, str, bytes, int, list[int]]]
    members: object = None


class _LevelNotes(_Notes, array_like=True):
    level: Level = FIRST


class _Version(msgspec.Struct, array_like=True):
    version: int


class Sessions:
    """The open sessions, by node and by id. `known` is what this node knows."""

    def __init__(self, known: Level = ANY_MACHINE) -> None:
        self._known = known
        self._level = FIRST
        self._by_id: dict[int, Session] = {}
        self._by_node: dict[NodeId, Session] = {}
        self.members = Members()
        self.changes: list[Changed | KnownMembers] = []
        """What was done to the members, or what they know now, until somebody takes it."""

    def open_sessions(self) -> dict[NodeId, int]:
        """Return the id of each node's open session."""
        return {node: session.id for node, session in self._by_node.items()}

    @property
    def machine_level(self) -> int:
        """What the machines of all members know, as of the last entry."""
        return self._level.machine

    def of_id(self, session: int) -> Session | None:
        """Return a session if it is open."""
        return self._by_id.get(session)

    def of_node(self, node: NodeId) -> Session | None:
        """Return a node's open session."""
        return self._by_node.get(node)

    def admit(self, index: int, term: int, stamp: int, crc: int, payload: bytes) -> Item:
        """Return what the state machine shall be given for a normal entry, and remember it.

        What must not count is `Skipped`, and so is a known kind with content that no release writes: the log cannot be
        argued with.

        Raises:
            NewerFormat: a newer release wrote it, and only that knows what it does.
        """
        if not payload:
            return Skipped(index, term, stamp, crc)
        kind = payload[0]
        if kind == envelope.COMMAND and len(payload) >= envelope.COMMAND_HEADER_BYTES:
            _, session, seq, done_below = envelope.unpack_command(payload)
            data = payload[envelope.COMMAND_HEADER_BYTES :]
            return self.admit_command(index, term, stamp, crc, session, seq, done_below, data)
        try:
            if kind == envelope.OPEN:
                return self._open(index, term, stamp, crc, payload)
            if kind == envelope.DOWN:
                return self._down(index, term, stamp, crc, payload)
            if kind == envelope.CANCEL:
                self._cancel(payload)
            elif kind == envelope.FOUND:
                self._changed(self.members.found(index, payload))
            elif kind == envelope.RAISE:
                return self._raise(index, term, stamp, crc)
            elif kind >= envelope.KINDS:
                raise NewerFormat(f"entry {index} is of kind {kind}, which this release does not know: {UPGRADE}")
        except ValueError:
            log.warning("skipped index=%d reason='an entry that no release of this format writes'", index)
        return Skipped(index, term, stamp, crc)

    def admit_command(
        self, index: int, term: int, stamp: int, crc: int, session_id: int, seq: int, done_below: int, data: bytes
    ) -> Command | Skipped:
        """As `admit`, of a command that was taken out of its envelope."""
        session = self._by_id.get(session_id)
        if session is None or seq < session.done_below or seq in session.done:
            return Skipped(index, term, stamp, crc)
        session.done.add(seq)
        if done_below > session.done_below:
            self.forget_below(session, done_below)
        return Command(index, term, stamp, crc, session.node, data, self._level.machine)

    def change_members(self, index: int, kind: int, payload: bytes) -> None:
        """Apply a membership entry."""
        self._changed(self.members.change(index, kind, payload))

    def _changed(self, changed: Changed | None) -> None:
        if changed is not None:
            self.changes.append(changed)
            self._ask_all()

    def encode(self) -> bytes:
        """Return the notes: all of this state, the same bytes on every node."""
        rows = [
            (session.id, str(session.node), session.nonce, session.done_below, sorted(session.done))
            for session in sorted(self._by_node.values(), key=lambda session: session.id)
        ]
        if not self.members.founded:
            return msgspec.msgpack.encode(_Notes(1, rows))
        if self._level == FIRST:
            return msgspec.msgpack.encode(_Notes(2, rows, self.members.pack()))
        return msgspec.msgpack.encode(_LevelNotes(NOTES, rows, self.members.pack(), self._level))

    @classmethod
    def decode(cls, notes: bytes, known: Level = ANY_MACHINE) -> Sessions:
        """Return the sessions that `encode` wrote; empty notes are a fresh machine's.

        Raises:
            ValueError: the notes are damaged.
            NewerFormat: a newer release wrote them, or the cluster is at a level beyond `known`.
        """
        sessions = cls(known)
        if not notes:
            return sessions
        try:
            version = msgspec.msgpack.decode(notes, type=_Version).version
            check_version("what the state says of the cluster", version, NOTES)
            stored = msgspec.msgpack.decode(notes, type=_LevelNotes)
        except msgspec.DecodeError as error:
            raise ValueError(f"the state machine's cluster notes cannot be read: {error}") from error
        check(stored.level, known)
        sessions._level = stored.level
        if stored.version > 1:
            sessions.members = Members.unpack(stored.members)
        for session_id, node, nonce, done_below, done in stored.sessions:
            session = Session(session_id, NodeId(node), nonce, done_below, set(done))
            sessions._by_id[session.id] = session
            sessions._by_node[session.node] = session
        sessions._ask_all()
        sessions.changes.clear()
        return sessions

    def _cancel(self, payload: bytes) -> None:
        session_id, seq = envelope.decode_cancel(payload)
        session = self._by_id.get(session_id)
        if session is not None and seq >= session.done_below:
            session.done.add(seq)

    def _open(self, index: int, term: int, stamp: int, crc: int, payload: bytes) -> Item:
        nonce, node = envelope.decode_open(payload)
        old = self._by_node.get(node)
        if old is not None:
            if old.nonce == nonce:
                return Skipped(index, term, stamp, crc)
            del self._by_id[old.id]
        session = Session(index, node, nonce)
        self._by_id[index] = session
        self._by_node[node] = session
        self._ask_all()
        return NodeUp(index, term, stamp, crc, node, self._level.machine)

    def _down(self, index: int, term: int, stamp: int, crc: int, payload: bytes) -> Item:
        session_id, live = envelope.decode_down(payload)
        session = self._by_id.pop(session_id, None)
        if session is None:
            # The node came back under a new session before this entry: nothing of the new one may be taken away.
            return Skipped(index, term, stamp, crc)
        del self._by_node[session.node]
        self._ask_all()
        heirs: Sequence[NodeId] = [node for node in live if node in self._by_node]
        if not heirs:
            heirs = list(self._by_node)
        live = tuple(sorted(heirs, key=node_order))
        return NodeDown(index, term, stamp, crc, session.node, live, self._level.machine)

    def _raise(self, index: int, term: int, stamp: int, crc: int) -> Item:
        """Use what all members know at this entry. Who proposed it may have known less of them, or more."""
        level = Level(*map(max, self._level, self.members.known.common))
        if level == self._level:
            return Skipped(index, term, stamp, crc)
        check(level, self._known)
        self._level = level
        self._ask_all()
        log.info("level=%d machine=%d index=%d: no older release can take part any more", *level, index)
        return Raised(index, term, stamp, crc, level.machine)

    def _ask_all(self) -> None:
        """Find out what all members know: those without an open session may come back as anything."""
        said = dict.fromkeys(self.members.by_id, FIRST)
        said |= {node: said_by(session.nonce) for node, session in self._by_node.items() if node in said}
        most = max([self._level, *said.values()])
        waits_for = sorted((node for node, level in said.items() if self._level < most != level), key=node_order)
        known = KnownMembers(self._level, common(list(said.values())), tuple(waits_for))
        if known != self.members.known:
            self.members.known = known
            self.changes.append(known)

    @staticmethod
    def forget_below(session: Session, done_below: int) -> None:
        """Its node knows how every number below `done_below` ended: forget them."""
        if len(session.done) < done_below - session.done_below:
            session.done = {seq for seq in session.done if seq >= done_below}
        else:
            session.done.difference_update(range(session.done_below, done_below))
        session.done_below = done_below
