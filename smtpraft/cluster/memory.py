"""A state machine whose state fits in memory: what it does is yours to write, keeping it is done here.

The state is a file, written anew when the log is about to be cut: under another name, synced, renamed. What was applied
after that is in the log, and is applied again at the next start. The same file is the snapshot that is sent to a member
which was away for too long.

File, big endian: `magic 8 bytes | CRC32 of the rest u32 | index u64 | length of notes u32 | notes | state`.

Not for states of many megabytes: while the file is written nothing is applied.
"""

from __future__ import annotations

import copy
import errno
import logging
import os
import struct
import threading
import zlib
from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from hashlib import sha256
from typing import Final

from smtpraft.cluster.machine import Applied, Command, Item, NodeDown, NodeUp, NoRoom
from smtpraft.errors import CommandFailed, Fatal
from smtpraft.types import NodeId

log = logging.getLogger(__name__)

MAGIC: Final = b"smtpraft"
POINT_INTERVAL: Final = 1024  # entries between two comparisons of the nodes, each of which costs a `dump`
POINT_BYTES: Final = 64 * 1024  # a larger state is compared less often: half as often for each doubling
POINTS_MAX: Final = 16
COMPARED_BYTES_MAX: Final = 1024 * 1024  # a larger state takes too long to dump so often
SINCE_BYTES_MAX: Final = 16 * 1024 * 1024
_IMMUTABLE: Final = (type(None), bool, int, float, str, bytes)
_HEADER: Final = struct.Struct(">8sI")
_FACTS: Final = struct.Struct(">QI")


class MemoryMachine(ABC):
    """Inherit, write `command`, `dump` and `load`, and give it to a `Node` with a `path` of its own for the file.

    Methods run on one thread that is not the event loop's; what the loop reads of the state it reads beside them.
    """

    dump_version: int = 0
    """Nodes compare what they `dump`. Raise this with a release that writes other bytes for the same state: then nodes
    of the two releases are not compared."""

    def __init__(self, path: str) -> None:
        self.path = path
        self._applied = Applied(0, b"")
        self._durable_index = 0
        self._points: dict[int, int] = {}
        self._newest = 0
        self._interval = POINT_INTERVAL
        self._compares = True
        self._state = threading.Lock()  # of one moment: state, index and notes
        self._first = b""  # the state of a machine that has applied nothing
        self._since: list[Command | NodeUp | NodeDown] = []  # what was applied after the file was written
        self._since_bytes = 0
        self._node: NodeId | None = None

    @abstractmethod
    def command(self, item: Command) -> object:
        """Do what `item.data` says; return what `Node.replicate` shall return. A bad command is a result too.

        Deterministic: a function of the state and of `item`, whose `stamp` is the only clock. No randomness, no order
        of sets, no local settings. If it raises, the state is put back and `Node.replicate` raises `CommandFailed`: on
        every node alike. Errors of the machine it runs on (`OSError`, `MemoryError`) stop the node.
        """

    @abstractmethod
    def dump(self) -> bytes | Iterable[bytes]:
        """Return the whole state; the same bytes for the same state, on every node.

        Of a state of more than a megabyte return pieces (a generator): one long call of C code, such as `json.dumps`,
        keeps the node from sending heartbeats, and costs it its leadership.
        """

    @abstractmethod
    def load(self, state: bytes) -> None:
        """Take the state that `dump` returned in place of the present one."""

    def node_changed(self, item: NodeUp | NodeDown) -> None:  # noqa: B027 - most machines do not care
        """A node works now, or works no more: for machines that give work to nodes."""

    # What the node asks for: see `StateMachine`.

    def open(self) -> Applied:
        """Read the file, if there is one.

        Raises:
            Fatal: it is damaged, or something else.
        """
        try:
            with open(self.path, "rb") as file:
                content = file.read()
        except FileNotFoundError:
            self._first = b"".join(_pieces(self.dump()))
            return self._applied
        self._applied, state = _decode(self.path, content)
        self._durable_index = self._applied.index
        self._since, self._since_bytes = [], 0
        self._compares = len(state) <= COMPARED_BYTES_MAX
        self.load(state)
        return self._applied

    def serve(self, node: NodeId) -> None:
        """Give answers to callers at `node`: `Node` says so once, before it opens the machine."""
        self._node = node

    def apply(self, items: Sequence[Item], notes: bytes) -> Sequence[object]:
        """Apply what was committed."""
        results: list[object] = []
        with self._state:
            for item in items:
                results.append(self._do(item))
                if self._compares and item.index % self._interval == self.dump_version % POINT_INTERVAL:
                    self._compare_at(item.index)
            self._applied = Applied(items[-1].index, notes)
        if self._since_bytes > SINCE_BYTES_MAX:
            self.checkpoint()
        return results

    def _do(self, item: Item) -> object:
        if isinstance(item, Command):
            try:
                result = self.command(item)
            except (Fatal, NoRoom, OSError, MemoryError):
                raise  # not the command's fault, and not the same on other nodes
            except BaseException as error:  # SystemExit, too: it would end this thread, at every start again
                log.warning("command failed index=%d error=%s: %s", item.index, type(error).__name__, error)
                self._put_back()
                return CommandFailed(f"{type(error).__name__}: {error}")
            self._since.append(item)
            self._since_bytes += len(item.data)
            # A caller at this node may change what it gets, while the state goes on.
            if self._node is not None and self._node != item.node:
                return None
            return result if isinstance(result, _IMMUTABLE) else _own_copy(result)
        if isinstance(item, NodeUp | NodeDown):
            self.node_changed(item)
            self._since.append(item)
        return None

    def _put_back(self) -> None:
        """Make the state what it was before a command that has failed in the middle."""
        state = self._first
        if self._durable_index:
            with open(self.path, "rb") as file:
                _, state = _decode(self.path, file.read())
        self.load(state)
        for item in self._since:
            if isinstance(item, Command):
                self.command(item)
            else:
                self.node_changed(item)

    def _compare_at(self, index: int) -> None:
        digest, size_bytes = sha256(), 0
        for piece in _pieces(self.dump()):
            digest.update(piece)
            size_bytes += len(piece)
        self._points[index] = int.from_bytes(digest.digest()[:8], "big")
        self._newest = index
        if len(self._points) > POINTS_MAX:
            del self._points[next(iter(self._points))]
        # Powers of two: nodes with different intervals, such as one that has just started, still share points.
        self._interval = POINT_INTERVAL << (size_bytes // POINT_BYTES).bit_length()
        if size_bytes > COMPARED_BYTES_MAX:
            self._compares = False
            log.info("the state is compared with other nodes' no more size_bytes=%d", size_bytes)

    def checkpoint(self) -> int:
        """Write the file, if something was applied since."""
        if self._applied.index > self._durable_index:
            new = self.path + ".new"
            try:
                applied = self.write_snapshot(new)
            except OSError as error:
                if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                    raise
                log.warning("state not written: no room path=%s error=%s", self.path, error)  # the log stays longer
            else:
                _put_in_place(new, self.path)
                self._durable_index = applied.index
                self._since, self._since_bytes = [], 0
        return self._durable_index

    def before_compaction(self, to_index: int) -> None:  # noqa: B027
        """Nothing of the state is only in the log."""

    def write_snapshot(self, path: str) -> Applied:
        """Write the state to `path` and sync it."""
        with self._state:
            applied = self._applied
            pieces = [_FACTS.pack(applied.index, len(applied.notes)), applied.notes, *_pieces(self.dump())]
        crc = 0
        for piece in pieces:
            crc = zlib.crc32(piece, crc)
        with open(path, "wb") as file:
            file.write(_HEADER.pack(MAGIC, crc))
            file.writelines(pieces)
            file.flush()
            os.fsync(file.fileno())
        return applied

    def install_snapshot(self, path: str) -> None:
        """Put a file that another member wrote in the place of ours."""
        _put_in_place(path, self.path)

    def digest(self) -> tuple[int, int]:
        """Return the newest point at which nodes can be compared, with its digest."""
        return (self._newest, self._points[self._newest]) if self._newest else (0, 0)

    def digest_at(self, index: int) -> int | None:
        """Return the digest at a recent point."""
        return self._points.get(index)

    def close(self) -> None:  # noqa: B027
        """There is nothing to release."""


def _pieces(state: bytes | Iterable[bytes]) -> Iterable[bytes]:
    return (state,) if isinstance(state, bytes) else state


def _own_copy(result: object) -> object:
    """Return a copy of `result`."""
    try:
        return copy.deepcopy(result)
    except Exception:  # what cannot be copied is no part of a state
        return result


def _decode(path: str, content: bytes) -> tuple[Applied, bytes]:
    facts_at = _HEADER.size
    if len(content) >= facts_at + _FACTS.size:
        magic, crc = _HEADER.unpack_from(content)
        if magic == MAGIC and crc == zlib.crc32(content[facts_at:]):
            index, notes_bytes = _FACTS.unpack_from(content, facts_at)
            notes_at = facts_at + _FACTS.size
            state_at = notes_at + notes_bytes
            return Applied(index, content[notes_at:state_at]), content[state_at:]
    raise Fatal(f"{path}: damaged, or no state of this library's. Keep the directory, and ask what the disk did")


def _put_in_place(new: str, path: str) -> None:
    os.replace(new, path)
    folder = os.open(os.path.dirname(os.path.abspath(path)), os.O_RDONLY)
    try:
        os.fsync(folder)  # the new name is only safe once its folder is synced
    finally:
        os.close(folder)
