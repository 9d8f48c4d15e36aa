"""The API of the replicated records for code on the event loop. Reads come from memory; writes go through the log.

A read may be a few milliseconds stale, unless `catch_up` is awaited first. All records are kept in memory, bounded by
the limits in `records.py`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from types import MappingProxyType
from typing import Final

from smtpraft.errors import NotReplicated, SmtpRaftError, Stopped
from smtpraft.features import Feature
from smtpraft.runtime.tasks import Tasks
from smtpraft.spool.client import SpoolClient
from smtpraft.spool.commands import Refusal, encode_record
from smtpraft.spool.keyclient import KeyReplicator
from smtpraft.spool.keyvalues import ABSENT, KeyConflict, KeyResult, check_revision
from smtpraft.spool.machine import SpoolMachine
from smtpraft.spool.records import Space, SpaceFull, check_record
from smtpraft.spool.types import Changes, Record

log = logging.getLogger(__name__)

DEADLINE_S: Final = 5.0
READ_AGAIN_S: Final = 1.0
RISE_S: Final = 3.0  # how long a write waits for the level, which a new cluster raises a second after its election

_SPACES: Final = frozenset(Space)


class LevelTooLow(SmtpRaftError, ValueError):
    """The write needs a cluster level that a node with an older release prevents. Nothing was changed."""


class Records:
    """A node's in-memory copy of the replicated records. Create it before the node starts, and `start` it after."""

    def __init__(
        self, node: KeyReplicator, machine: SpoolMachine, client: SpoolClient, *, level: Callable[[], int]
    ) -> None:
        """`level` returns the cluster's current level."""
        self._node = node
        self._machine = machine
        self._level = level
        self._known: dict[Space, dict[str, bytes]] = {space: {} for space in Space}
        self._revisions: dict[Space, dict[str, int]] = {space: {} for space in Space}
        self._keys: dict[Space, tuple[str, ...]] = {}
        self._subscribers: list[Callable[[Space], None]] = []
        self._tasks = Tasks(log, vital=True)
        self._reading: asyncio.Task[None] | None = None
        self._read_again = False
        self.has_caught_up = False
        """True once `catch_up` has succeeded. Until then, the records may be empty or date from the last shutdown."""
        client.subscribe(self._on_changes)

    def start(self) -> None:
        """Begin loading all records from the database."""
        self._read()

    def close(self) -> None:
        """Cancel any load that is in progress."""
        if self._reading is not None:
            self._reading.cancel()

    @property
    def level(self) -> int:
        """The cluster's level as this node knows it. It never falls."""
        return self._level()

    def of(self, space: Space) -> MappingProxyType[str, bytes]:
        """Return a live, read-only view of the records in `space`."""
        return MappingProxyType(self._known[space])

    def keys(self, space: Space) -> Sequence[str]:
        """Return the keys of a space, unordered: the same immutable object until a key is added or deleted."""
        if space not in self._keys:
            self._keys[space] = tuple(self._known[space])
        return self._keys[space]

    def revision(self, space: Space, key: str) -> int:
        """Return the revision of a record as this node has it, or `ABSENT` (0) if it does not exist."""
        return self._revisions[space].get(key, ABSENT)

    def subscribe(self, changed: Callable[[Space], None]) -> None:
        """Call `changed(space)` whenever records in a space have changed."""
        self._subscribers.append(changed)

    async def catch_up(self, *, deadline_s: float = DEADLINE_S) -> None:
        """Wait until `of` reflects every write that had completed, on any node, before this call.

        Raises:
            NotReplicated: no majority confirmed the read in time; the records may be stale.
            Stopped: the node is stopping.
        """
        loop = asyncio.get_running_loop()
        until = loop.time() + deadline_s
        await self._node.read_index(deadline_s=deadline_s)
        while (reading := self._reading) is not None:
            await asyncio.wait({reading}, timeout=max(0.0, until - loop.time()))
            if not reading.done():
                raise NotReplicated("the records were not read in time")
        if self._machine.reader.closed:
            raise Stopped("the records are closed")
        self.has_caught_up = True

    async def write(
        self,
        space: Space,
        key: str,
        value: bytes | None,
        *,
        expected: int | None = None,
        level: int = Feature.RECORDS,
        deadline_s: float = DEADLINE_S,
    ) -> None:
        """Write a record, or delete it if `value` is None. With `expected`, do so only if it is at that revision.

        `level` is the lowest level at which all nodes understand `value`.

        On return, a majority has the change on disk, and `of` reflects it.

        Raises:
            KeyConflict: the record is at another revision; nothing was changed.
            SpaceFull: the space is full; nothing was changed.
            LevelTooLow: a node still runs an older release; nothing was changed.
            NotReplicated: the write did not happen and never will.
            OutcomeUnknown: the write may or may not have happened.
            Stopped: the node is stopping, and nothing was proposed.
            ValueError: the key, value or revision is invalid.
        """
        check_record(key, value or b"")
        check_revision(expected)
        level = max(level, Feature.GRANTS if space is Space.GRANTS else Feature.RECORDS)
        await self.wait_level(level)
        answer = await self._node.replicate(encode_record(space, key, value, expected), deadline_s=deadline_s)
        if answer is Refusal.SPACE_FULL:
            raise SpaceFull(space)
        if isinstance(answer, Refusal):
            raise NotReplicated(f"refused: {answer.name}")
        assert isinstance(answer, KeyResult), f"answer to a change of a record: {answer!r}"
        if not answer.done:
            assert expected is not None, "only a comparison can fail"
            raise KeyConflict(key, expected, answer.revision)

    async def wait_level(self, level: int) -> None:
        """Wait until the cluster has reached `level`. Raises LevelTooLow if that takes more than a moment."""
        until = asyncio.get_running_loop().time() + RISE_S
        while self._level() < level and asyncio.get_running_loop().time() < until:  # noqa: ASYNC110 - rare, and short
            await asyncio.sleep(0.05)
        if self._level() < level:
            raise LevelTooLow("a node of an older release takes part in the cluster: upgrade it first")

    def _on_changes(self, changes: Changes) -> None:
        if changes.resync:
            self._read()
        spaces = set()
        for record in changes.records:
            try:
                space = Space(record.space)
            except ValueError:
                continue  # a space of a newer release
            spaces.add(space)
            self._keep(space, record)
        if self._reading is not None and spaces:
            self._read_again = True  # the load in progress may predate this change
        for space in spaces:
            self._notify(space)

    def _keep(self, space: Space, record: Record) -> None:
        if record.value is None or record.key not in self._known[space]:
            self._keys.pop(space, None)
        if record.value is None:
            self._known[space].pop(record.key, None)
            self._revisions[space].pop(record.key, None)
        else:
            self._known[space][record.key] = record.value
            self._revisions[space][record.key] = record.revision

    def _notify(self, space: Space) -> None:
        for changed in self._subscribers:
            changed(space)

    def _read(self) -> None:
        self._read_again = True
        if self._reading is None:
            self._reading = self._tasks.start(self._read_all(), "records-read")

    async def _read_all(self) -> None:
        reader = self._machine.reader
        try:
            while self._read_again:
                self._read_again = False
                try:
                    values, revisions = await asyncio.get_running_loop().run_in_executor(reader.executor, self._load)
                except (SmtpRaftError, OSError, RuntimeError) as error:
                    if reader.closed:
                        return
                    log.warning("records not read error=%r", error)
                    self._read_again = True
                    await asyncio.sleep(READ_AGAIN_S)
                    continue
                if self._read_again:
                    continue
                self._keys.clear()
                self._revisions = revisions
                for space, known in self._known.items():  # in place: `of` has handed out views of them
                    known.clear()
                    known.update(values[space])
                for space in Space:
                    self._notify(space)
        finally:
            self._reading = None

    def _load(self) -> tuple[dict[Space, dict[str, bytes]], dict[Space, dict[str, int]]]:
        """Return the values and the revisions of all records. Runs on the reader's thread."""
        values: dict[Space, dict[str, bytes]] = {space: {} for space in Space}
        revisions: dict[Space, dict[str, int]] = {space: {} for space in Space}
        for record in self._machine.reader.records():
            if record.space in _SPACES and record.value is not None:
                space = Space(record.space)
                values[space][record.key] = record.value
                revisions[space][record.key] = record.revision
        return values, revisions
