"""Recovers a cluster that has lost its majority: compares the surviving directories offline, and makes a snapshot.

The data directories are only read; all work is done on copies in a workspace. Each may give a log, a state, or both.

The *base* is the most up-to-date log by Raft's rule (§5.4.1: last term, then last index) that continues one of the
states, its own or another's. All its entries are kept, even those that are not known to be committed, because
delivering an unacknowledged message is better than losing an acknowledged one. Entries that only other survivors have
are from an older term than the base's last entry. No majority can have had them, so they were never acknowledged. A
state that is ahead of that log is the base by itself: all that it has applied was committed.

A state that its node has set aside counts too. Of a state that is damaged, or that needs entries which are gone, the
machine saves what is intact, and names the rest. If a log begins only after all that, its entries are applied across
the gap, even to an empty state.

It cannot be known which acknowledged messages only the lost nodes had. Their ids are all above the base's last id.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
import secrets
import shutil
import stat
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Final, Protocol, Self

from smtpraft import fastlog
from smtpraft.cluster.base import envelope
from smtpraft.cluster.base.machine import Skipped, StateDamaged, StateUnproven, VerifiedMachine
from smtpraft.cluster.snapshot.files import MarkDamaged, SnapshotFiles
from smtpraft.cluster.snapshot.format import ID_BYTES, SnapshotInfo, encode_file_header
from smtpraft.cluster.snapshot.snapshots import begin_at, restart_log
from smtpraft.cluster.state.applier import Applier, Batch
from smtpraft.cluster.state.sessions import Sessions
from smtpraft.consensus import ConfState
from smtpraft.errors import SmtpRaftError
from smtpraft.storage import IdentityMismatch, IdentityRecord, RealDisk, Wal, WalCorrupt, WalForeign, read_facts
from smtpraft.storage.segments.segment import (
    CLUSTER_ID_BYTES,
    SEGMENT_HEADER_BYTES,
    decode_segment_header,
    parse_segment_name,
)
from smtpraft.types import NodeId, node_order

IGNORED: Final = ("mail", "lock", "copy-*", "*.spare", "*.tmp", "torn")
REPLAY_ENTRIES: Final = 1000
_BLOCK_BYTES: Final = 1024 * 1024


class Salvageable(VerifiedMachine, Protocol):
    """A machine that can save a state which its node could not use."""

    def take_back(self, *, or_earlier: bool) -> tuple[int, str]:
        """Undo `StateDamaged.note`; return the applied index, or 0, and why the state was set aside, or "".

        With `or_earlier`, a state that has nothing is replaced with the one that was put aside before it.
        """

    def salvage(self, others: Sequence[Self], skip_to: int = 0) -> Sequence[str]:
        """Reduce the state to what is intact, with copies of all entries that it needs; name each thing that is gone.

        `others` are the machines of the other survivors. With `skip_to`, the entries up to there count as applied.
        `open` is called next. Raises `StateDamaged` if the state cannot be read.
        """


MakeMachine = Callable[[str, NodeId, Callable[[int], bytes]], Salvageable]
"""Creates an unopened state machine from a data directory, a node id, and a function that reads a log command."""


class CannotRecover(SmtpRaftError):
    """Recovery is not possible or not needed. The message says why, and what to do instead."""


@dataclass(slots=True)
class Survivor:
    """The findings for one data directory. `problem` says why its state is unusable, and `damage` what else it lost."""

    directory: str
    problem: str = ""
    damage: str = ""
    doubt: str = ""
    """What is wrong with its state, although it can be used."""
    node_id: str = ""
    cluster_id: str = ""
    term: int = 0
    commit_index: int = 0
    first_index: int = 0
    last_index: int = 0
    last_term: int = 0
    applied_index: int = 0
    voters: tuple[NodeId, ...] = ()
    gone: Sequence[str] = ()
    """What its state held, and has lost."""


@dataclass(slots=True, eq=False)
class _Copy:
    """The opened copy of a data directory."""

    found: Survivor
    machine: Salvageable = field(init=False)
    wal: Wal | None = None
    entries: fastlog.Log = field(default_factory=fastlog.Log)
    confirmed_index: int = 0
    """The log's entries up to here are known to be the committed ones."""
    state_index: int = 0
    """The index that the state had applied when it was last opened."""
    applier: Applier | None = None
    """Set if the state can be used."""
    is_whole: bool = False
    """True if its node would start with this state."""
    continued_by: _Copy | None = None
    """Set on the state that is saved: the copy whose log has the entries after it."""

    @property
    def log_end(self) -> tuple[int, int]:
        return self.entries.last_term, self.entries.last_index

    def read(self, first: int, last: int) -> bytes:
        assert self.wal is not None, "a log with entries is open"
        return self.wal.read(first, last, None)


class Salvage:
    """Compares the surviving data directories. All methods block; `close` removes the workspace."""

    def __init__(self, directories: Sequence[str], workspace: str, make_machine: MakeMachine) -> None:
        """Copy `directories` into the new directory `workspace`, and inspect the copies.

        Raises:
            CannotRecover: a directory is in use, or they belong to different clusters.
            OSError: a directory cannot be copied.
        """
        self._workspace = workspace
        self._make_machine = make_machine
        self._copies: list[_Copy] = []
        self.survivors = [Survivor(directory) for directory in directories]
        self.gap = range(0)
        """The indexes below `last_index` of which no state and no log is left. Set by `base`."""
        try:
            for number, found in enumerate(self.survivors):
                with _noting_problem(found):
                    self._survey(found, os.path.join(workspace, str(number)))
            clusters = {survivor.cluster_id for survivor in self.survivors if survivor.cluster_id}
            if len(clusters) > 1:
                raise CannotRecover(f"these are directories of {len(clusters)} clusters: {', '.join(sorted(clusters))}")
            for copy in self._copies:  # only now, because a state may need the logs of all
                if not copy.found.problem:
                    with _noting_problem(copy.found):
                        self._open_state(copy)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Close and remove the copies."""
        for copy in self._copies:
            with contextlib.suppress(SmtpRaftError, OSError):
                copy.machine.close()
                if copy.wal is not None:
                    copy.wal.close()
        shutil.rmtree(self._workspace, ignore_errors=True)

    # ---- the result -------------------------------------------------------------------------------------------------

    @property
    def committed_index(self) -> int:
        """The highest index that a survivor knows to be committed."""
        return max((survivor.commit_index for survivor in self.survivors), default=0)

    @property
    def last_index(self) -> int:
        """The index of the last entry that is saved. Raises as `base`."""
        return _applier_of(self._saved).applied_index

    def base(self) -> Survivor:
        """Return the survivor that reaches furthest: with its log, or else with its state alone.

        Raises:
            CannotRecover: no directory is usable, or the survivors are still a majority.
        """
        return (self._saved.continued_by or self._saved).found

    def state(self) -> Survivor:
        """Return the survivor whose state is saved. Raises as `base`."""
        return self._saved.found

    def unconfirmed(self) -> Iterator[tuple[int, bytes]]:
        """Yield (index, command) for the base's entries that no survivor knows to be committed. They are kept."""
        if (base := self._saved.continued_by) is not None:
            yield from _commands(base, self.committed_index + 1, base.found.last_index)

    def dropped(self) -> Iterator[tuple[str, int, bytes]]:
        """Yield (directory, index, command) for entries that the base lacks. They were never acknowledged."""
        if (base := self._saved.continued_by) is None:
            return
        for other in (each for each in self._copies if each.log_end < base.log_end):
            first = max(other.found.first_index, base.entries.prev_index + 1, other.confirmed_index + 1)
            for index in range(first, other.found.last_index + 1):
                if index > base.entries.last_index or base.entries.term(index) != other.entries.term(index):
                    for _, command in _commands(other, index, index):
                        yield other.found.directory, index, command

    # ---- choosing ---------------------------------------------------------------------------------------------------

    @cached_property
    def _saved(self) -> _Copy:
        """The copy whose state is saved, once that has applied the base's log."""
        state, base = self._choose()
        if base is not None:
            _replay(state, base)
        applier, last = _applier_of(state), max(self._copies, key=lambda copy: copy.log_end)
        index, entries = applier.applied_index, last.entries
        if max(index, entries.prev_index) < entries.last_index and (
            index < entries.prev_index or (base is not None and base.entries.last_term == entries.term(index))
        ):
            self.gap = range(index + 1, entries.first_index)
            _change_log(state, last, self.gap)
            _replay(state, base := last)
        members = applier.members  # as of the last entry, whether or not that is known to be committed
        voters = members.conf_state.voters if members.founded else state.found.voters
        state.found.voters = (base or state).found.voters = voters
        here = [node for node in voters if node in self._able_to_start()]
        if len(here) > len(voters) // 2:
            raise CannotRecover(
                f"{', '.join(here)} are a majority of {', '.join(voters)}: nothing is lost. Start these nodes instead"
            )
        return state

    def _choose(self) -> tuple[_Copy, _Copy | None]:
        """Return the state to save, and the log that continues it, if any."""
        states = [copy for copy in self._copies if copy.applier is not None]
        states.sort(key=lambda copy: (len(copy.found.gone), bool(copy.found.doubt)))  # `max` takes the first of equals
        pairs = [(state, log) for state in states for log in (state, *self._copies) if self._continues(log, state)]
        best = max(pairs, key=lambda pair: pair[1].log_end, default=None)
        newest = max(states, key=lambda copy: copy.state_index, default=None)
        if newest is None or not any(
            each.state_index or each.entries.first_index <= each.entries.last_index for each in self._copies
        ):
            raise CannotRecover("none of the directories is of any use")
        return best if best is not None and best[1].entries.last_index >= newest.state_index else (newest, None)

    def _continues(self, log: _Copy, state: _Copy) -> bool:
        """True if the entries of `log` follow on the last one that `state` has applied (Raft §5.3)."""
        index = state.state_index
        if not (log.entries.last_index and log.entries.prev_index <= index <= log.entries.last_index):
            return False
        term = log.entries.term(index)
        return any(
            each.entries.prev_index <= index <= each.confirmed_index and each.entries.term(index) == term
            for each in self._copies
        )

    def _able_to_start(self) -> set[str]:
        """Return the nodes that would vote if they were started, and that have a state or would get one."""
        sound = [each for each in self._copies if each.found.last_index and not each.found.damage]
        reach = max((each.found.commit_index for each in sound if each.is_whole), default=-1)
        return {each.found.node_id for each in sound if each.entries.prev_index <= reach}

    # ---- inspecting -------------------------------------------------------------------------------------------------

    def _survey(self, found: Survivor, directory: str) -> None:
        """Copy a survivor to `directory`, open its log, and find out how far its state is."""
        source = os.path.abspath(found.directory)
        _check_unused(source)
        if (facts := _owner(source, found)) is None:
            found.problem = "no data directory of a node: it has no identity.json"
            return
        found.voters = tuple(sorted(map(NodeId, facts.founders), key=node_order))
        shutil.copytree(source, directory, ignore=_left_out)
        copy = _Copy(found)
        copy.machine = self._make_machine(directory, NodeId(facts.node_id), lambda index: self._command(copy, index))
        self._copies.append(copy)
        abstain_term = _open_log(copy, directory, facts)
        entries, commit = copy.entries, found.commit_index
        found.first_index, found.last_index, found.last_term = (
            entries.first_index,
            entries.last_index,
            entries.last_term,
        )
        copy.confirmed_index = commit
        applied, reason = copy.machine.take_back(or_earlier=bool(entries.prev_index or found.damage))
        found.commit_index, found.applied_index, copy.state_index = max(commit, applied), applied, applied
        found.doubt = reason and f"its database was set aside ({reason})"
        # What a log has lost may have replaced its last entries, but only in a later term than theirs.
        if applied <= entries.last_index or 0 < abstain_term <= entries.last_term:
            copy.confirmed_index = min(found.commit_index, entries.last_index)
        if applied > entries.last_index and not found.damage:
            found.damage = f"its log ends at index {entries.last_index}, before its database"

    def _open_state(self, copy: _Copy) -> None:
        """Make the copy's state usable: as it is, replayed from a complete log, or reduced to what is intact."""
        found, machine, entries = copy.found, copy.machine, copy.entries
        applier = Applier(
            machine,
            NodeId(found.node_id),
            deliver=lambda callback: callback(),
            on_result=lambda _: None,
            on_failure=_raise,
            read_entries=lambda first, last: (copy.continued_by or copy).read(first, last),
        )
        is_damaged = False
        try:
            applier.open(background=False)
            machine.verify()
        except StateDamaged as error:
            is_damaged = not isinstance(error, StateUnproven)
            fault = "is damaged" if is_damaged else "has a wrong total, so some rows may be out of date"
            is_aside, found.doubt = is_damaged or bool(found.doubt), f"its database {fault}"
            machine.accepts_wrong_total = True
        else:
            is_aside = bool(found.doubt)
        is_within_log = entries.prev_index <= copy.state_index <= entries.last_index
        if found.doubt and is_within_log and entries.last_index and not entries.prev_index:
            _begin_anew(copy)  # as its node would
            found.doubt, is_aside, is_damaged = "", False, False
        if not is_damaged:
            _reopen(copy, applier)
        copied = copy.state_index if applier.copied_index is None else applier.copied_index
        lacks_entries = copied < copy.state_index and not (is_within_log and entries.prev_index <= copied)
        if is_damaged or lacks_entries:
            try:
                found.gone = machine.salvage([each.machine for each in self._copies if each is not copy])
            except StateDamaged:
                _begin_anew(copy)
                found.doubt = "its database cannot be read"
            _reopen(copy, applier)
        if copy.state_index < entries.prev_index and not found.doubt:
            found.doubt = f"its database has only {copy.state_index} of the {entries.prev_index} entries before its log"
        copy.applier, copy.is_whole = applier, is_within_log and not (is_aside or lacks_entries)

    def _command(self, state: _Copy, index: int) -> bytes:
        """Return the command at `index` in the history of `state`. Raises LookupError."""
        log = state.continued_by if index > state.state_index else None
        holders = (each for each in (state, *self._copies) if each.entries.prev_index < index <= each.confirmed_index)
        if (log := log or next(holders, None)) is not None:
            for _, command in _commands(log, index, index):
                return command
        raise fastlog.Unavailable(f"no command at index {index}")

    # ---- building ---------------------------------------------------------------------------------------------------

    def save(self, path: str) -> SnapshotInfo:
        """Write the state as of `last_index` to the new file `path`, as `snapshot save` does.

        Raises:
            CannotRecover: as `base`.
            SmtpRaftError, OSError: it cannot be written.
        """
        saved, last = self._saved, self.last_index
        state = os.path.join(self._workspace, "state")
        applied = saved.machine.write_snapshot(state, force=True)
        assert applied.index == last, (applied.index, last)
        base, members = self.base(), _applier_of(saved).members
        conf_state = members.conf_state if members.founded else ConfState(voters=base.voters or (NodeId(base.node_id),))
        info = SnapshotInfo(
            secrets.token_bytes(ID_BYTES).hex(),
            base.cluster_id or bytes(CLUSTER_ID_BYTES).hex(),
            base.node_id,
            last,
            base.last_term if saved.continued_by else max(1, *(each.term for each in self.survivors)),
            conf_state,
            os.path.getsize(state),
            _digest(state),
            created_ms=int(time.time() * 1000),
        )
        part = f"{path}.part"
        with open(state, "rb") as file, open(os.open(part, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as out:
            out.write(encode_file_header(info))
            shutil.copyfileobj(file, out, _BLOCK_BYTES)
            out.flush()
            os.fsync(out.fileno())
        os.rename(part, path)
        RealDisk().sync_directory(os.path.dirname(os.path.abspath(path)))
        return info


@contextlib.contextmanager
def _noting_problem(found: Survivor) -> Iterator[None]:
    """Let an error end the work on this survivor only."""
    try:
        yield
    except CannotRecover:
        raise
    except (SmtpRaftError, ValueError) as error:
        found.problem = f"{type(error).__name__}: {error}"
        found.damage = found.damage or found.problem  # its node would not start either


def _owner(directory: str, found: Survivor) -> IdentityRecord | None:
    """Return whose directory this is, by `identity.json` or else by its log. None if it is no data directory."""
    facts = None
    with contextlib.suppress(IdentityMismatch):
        facts = read_facts(RealDisk(), directory)
    if facts is None:
        found.damage = "its identity.json is lost"
        for path in sorted(each for each in Path(directory, "wal").glob("*") if parse_segment_name(each.name)):
            with path.open("rb") as file:
                if (header := decode_segment_header(file.read(SEGMENT_HEADER_BYTES))) is not None:
                    facts = IdentityRecord(header.cluster_id, header.node_id, "")
                    break
    if facts is not None:
        found.node_id, found.cluster_id = facts.node_id, facts.cluster_id.hex()
    elif Path(directory, "spool").is_dir():
        facts = IdentityRecord(bytes(CLUSTER_ID_BYTES), "unknown", "")
        found.node_id = facts.node_id
    return facts


def _open_log(copy: _Copy, directory: str, facts: IdentityRecord) -> int:
    """Open the intact part of the copy's log, if it has one; return its `abstain_term`."""
    found, disk, entries = copy.found, RealDisk(), fastlog.Log()
    files = SnapshotFiles(disk, os.path.join(directory, "snapshot"))
    pending = begin_at(files, copy.machine)
    if isinstance(pending, MarkDamaged):  # the log may not belong to the state
        found.damage = str(pending)
        return 0
    try:
        wal, recovery = Wal.open(
            disk,
            os.path.join(directory, "wal"),
            cluster_id=facts.cluster_id,
            node_id=facts.node_id,
            log=entries,
            background=False,
            promises=directory,
            heal=True,
        )
    except WalCorrupt as error:
        found.damage = f"{error.reason}; its log is lost"
        return 0
    except WalForeign as error:
        found.damage = str(error)
        return 0
    copy.wal, copy.entries = wal, entries
    if recovery.abstain_term:
        reason = "its log was damaged" if recovery.damage is None else recovery.damage.reason
        found.damage = f"{reason}; what follows index {recovery.last_index} is lost"
    state = recovery.hard_state if pending is None else restart_log(files, wal, entries, recovery.hard_state, pending)
    found.term, found.commit_index = state.term, max(state.commit, entries.prev_index)
    return recovery.abstain_term


def _applier_of(state: _Copy) -> Applier:
    assert state.applier is not None, "the state is usable"
    return state.applier


def _reopen(state: _Copy, applier: Applier) -> None:
    state.machine.use_stand_in(False)  # which closes its files
    state.state_index, _ = applier.open(background=False)


def _begin_anew(state: _Copy) -> None:
    """Replace a state with an empty one."""
    state.machine.use_stand_in(False)
    state.machine.condemn("it is given up").put_aside()


def _change_log(state: _Copy, log: _Copy, gap: range) -> None:
    """Free a state from the log that it has applied, and move it across the `gap` before `log`, which may be empty.

    A command counts only within its session. So the sessions that began in the gap are opened, each for a made-up node.
    """
    entries, machine = log.entries, state.machine
    state.found.gone = [*state.found.gone, *machine.salvage([], entries.prev_index - 1)]
    if gap:
        sessions = Sessions.decode(machine.open().notes)
        payloads = _payloads(log, entries.first_index, entries.last_index)
        for session in sorted({envelope.unpack_command(payload)[1] for _, payload in payloads}):
            if session in gap:
                opening = envelope.encode_open(bytes(envelope.NONCE_BYTES), NodeId(f"lost-{session}"))
                sessions.admit(session, 0, 0, 0, opening)
        machine.apply([Skipped(gap[-1], entries.term(gap[-1]), 0, 0)], sessions.encode())
    _reopen(state, _applier_of(state))


def _replay(state: _Copy, log: _Copy) -> None:
    """Apply all remaining entries of a log."""
    applier, entries, state.continued_by = _applier_of(state), log.entries, log
    for first in range(applier.applied_index + 1, entries.last_index + 1, REPLAY_ENTRIES):
        last = min(first + REPLAY_ENTRIES - 1, entries.last_index)
        applier.submit(Batch(first, last, entries.size_bytes(first, last), None))
        while applier.work():
            pass


def _commands(log: _Copy, first: int, last: int) -> Iterator[tuple[int, bytes]]:
    return ((index, payload[envelope.COMMAND_HEADER_BYTES :]) for index, payload in _payloads(log, first, last))


def _payloads(log: _Copy, first: int, last: int) -> Iterator[tuple[int, bytes]]:
    """Yield (index, payload) for the entries that are commands."""
    for start in range(max(first, log.found.first_index), last + 1, REPLAY_ENTRIES):
        block = log.read(start, min(start + REPLAY_ENTRIES - 1, last))
        for index, _, _, kind, payload in fastlog.decode_entries(block):
            if kind == fastlog.ENTRY_NORMAL and payload and payload[0] == envelope.COMMAND:
                yield index, payload


def _left_out(directory: str, names: list[str]) -> set[str]:
    """Return the `names` in `directory` that are not copied: sockets, and files that are not part of the state."""
    odd = {name for name in names if stat.S_ISSOCK(os.lstat(os.path.join(directory, name)).st_mode)}
    return odd | set(shutil.ignore_patterns(*IGNORED)(directory, names))


def _check_unused(directory: str) -> None:
    """Raise CannotRecover if a running node has locked `directory`. Writes nothing."""
    try:
        lock = os.open(os.path.join(directory, "lock"), os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise CannotRecover(f"{directory} is in use: the node runs. Stop all nodes that are left first") from None
    finally:
        os.close(lock)


def _digest(path: str) -> str:
    digest = hashlib.sha256()
    with open(path, "rb") as file:
        while block := file.read(_BLOCK_BYTES):
            digest.update(block)
    return digest.hexdigest()


def _raise(error: BaseException) -> None:
    raise error
