"""An archive: a directory of SQLite files that hold blocks of records, with an index from terms to blocks.

Records have rising numbers, and times that never go back. They are only appended, and expire a whole file at a time.
The index is FTS5, which appends too and merges in bulk, so no record costs an insertion into a B-tree. It holds a hash
of each term, and points to blocks: the caller decodes a block, and checks its records.

    blocks   the records from `first` to `last`, with a checksum
    terms    the index
    marks    (kind, number) for the rare records that are searched by something that a later record says.
             Two kinds say which terms a block has. Kind 0: mailboxes, logins and clients, which release 0.2.0 did not
             index. Kind -1: parent domains, which release 0.6.0 did not. Both releases may append to any file
    spans    the ranges of numbers of which the file has all records

An archive is expendable. Its commits are not synced, a file that cannot be opened is deleted, and an operator may
delete files at any time. It is used by one thread.
"""

import contextlib
import os
import re
import struct
import zlib
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple

import apsw
import msgspec

from smtpraft.errors import NewerFormat
from smtpraft.versions import HISTORY, check_version

BLOCK_BYTES: Final = 32 * 1024  # decoding one holds the GIL for about 0.1 ms
FILES: Final = 16  # a file has this part of the bytes, and of the time, that the archive may have
NUMBER_MAX: Final = (1 << 63) - 1
_PAGE_BYTES: Final = 4096
_WAL_PAGES_MAX: Final = 1000
_CACHE_PAGES: Final = 64  # of each open file; a block is written once and rarely read, so more would only take memory
_BLOCKS_PER_QUERY: Final = 16
_HAS_PEOPLE: Final = 0
_HAS_PARENTS: Final = -1
_NAME: Final = re.compile(r"[0-9]{10}\.db")
_DAMAGE: Final = (apsw.CorruptError, apsw.NotADBError, apsw.SQLError, apsw.ConstraintError, UnicodeDecodeError)

_SCHEMA: Final = f"""
CREATE TABLE blocks (
    last INTEGER PRIMARY KEY, first INTEGER NOT NULL, first_ms INTEGER NOT NULL, sum INTEGER NOT NULL,
    data BLOB NOT NULL
) STRICT;
CREATE INDEX blocks_time ON blocks (first_ms);
CREATE VIRTUAL TABLE terms USING fts5(hashes, content='', columnsize=0, detail=none, tokenize=ascii);
INSERT INTO terms (terms, rank) VALUES ('automerge', 8);
CREATE TABLE marks (kind INTEGER, number INTEGER, PRIMARY KEY (kind, number)) STRICT, WITHOUT ROWID;
CREATE TABLE spans (
    first INTEGER PRIMARY KEY, last INTEGER NOT NULL, first_ms INTEGER NOT NULL, last_ms INTEGER NOT NULL
) STRICT;
PRAGMA user_version = {HISTORY};
"""  # noqa: S608 -- no value from outside
# One statement for all rows: each statement gives up the GIL, and has to win it back from the event loop.
_INSERT_MARKS: Final = "INSERT OR IGNORE INTO marks SELECT value ->> 0, value ->> 1 FROM json_each(?)"

type Clauses = Sequence[Collection[str]]
"""A query of the index: a block must have at least one term of each clause."""


class IndexQuery(NamedTuple):
    """The blocks to read. Empty clauses stand for all blocks."""

    clauses: Clauses = ()
    older: Clauses = ()
    """Takes the place of `clauses` for a file with blocks that release 0.2.0 has indexed."""
    without_parents: Clauses | None = None
    """Takes the place of `clauses` for a file with blocks that lack parent domains. None if `clauses` needs none."""


class Span(NamedTuple):
    """A range of record numbers, both ends included, and its times."""

    first: int
    last: int
    first_ms: int
    last_ms: int


class NewBlock(NamedTuple):
    """Encoded records to append, with what the index is to know of them."""

    span: Span
    data: bytes
    terms: Collection[str]
    marks: Sequence[tuple[int, int]] = ()


class StoredBlock(NamedTuple):
    """Encoded records whose checksum is verified."""

    last: int
    first: int
    first_ms: int
    data: bytes


@dataclass(slots=True)
class _File:
    path: Path
    spans: list[Span] = field(default_factory=list)
    size_bytes: int = 0
    connection: apsw.Connection | None = None
    is_all_marked: dict[int, bool] = field(default_factory=dict)  # by kind, once asked; our own blocks do not change it

    def close(self) -> None:
        connection, self.connection = self.connection, None
        if connection is not None:
            with contextlib.suppress(apsw.Error):
                connection.close(True)

    def parts(self) -> list[str]:
        return [f"{self.path}{suffix}" for suffix in ("-wal", "-shm", "-journal", "")]

    def measure(self) -> None:
        self.size_bytes = 0
        for part in (self.path, f"{self.path}-wal"):  # with exclusive locking, SQLite keeps no other file
            with contextlib.suppress(FileNotFoundError):
                self.size_bytes += os.stat(part).st_size


class Archive:
    """The files of one directory. Methods that write raise OSError or apsw.Error; those that read do not."""

    def __init__(self, directory: Path, keep_ms: int, max_bytes: int, on_damage: Callable[[str], None]) -> None:
        """`on_damage` is called with a description whenever a part of the archive cannot be read."""
        self._directory = directory
        self._keep_ms = keep_ms
        self._max_bytes = max_bytes
        self._on_damage = on_damage
        self._files: list[_File] = []
        self._writing: _File | None = None
        self._is_first_write = True  # it may continue the newest file of the last run
        self._last_name = 0
        self._expired_below = 0
        self.size_bytes = 0
        """The size of all files. Any thread may read it."""

    def open(self) -> None:
        """Read the spans of the existing files."""
        self.close()
        self._files = []
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        for path in sorted(path for path in self._directory.iterdir() if _NAME.fullmatch(path.name)):
            self._last_name = int(path.stem)
            file = _File(path)
            self._files.append(file)
            try:
                file.spans = _read_spans(file)
            except _DAMAGE as error:
                self._on_damage(f"{path} was damaged, and is deleted: {error}")
            except NewerFormat:
                self._on_damage(f"{path} was written by a newer release, and is deleted")
            file.close()
            file.measure()
            if not file.spans:
                self._delete(file)
        self._add_sizes()

    def close(self) -> None:
        """Close all files."""
        self._writing = None
        self.end_reading()

    @property
    def spans(self) -> list[Span]:
        """The ranges of which the archive has all records, in order."""
        return joined([span for file in self._files for span in file.spans])

    @property
    def newest(self) -> Span | None:
        """The span that was appended last."""
        return next((file.spans[-1] for file in reversed(self._files) if file.spans), None)

    def expired_below(self, now_ms: int) -> int:
        """Return a number below which records have left because of the limits in age and bytes, or 0.

        After a restart, this is known only of an archive that is within two files of a limit.
        """
        spans, share = self.spans, (FILES - 2) / FILES
        is_old = spans and now_ms - spans[0].first_ms >= self._keep_ms * share
        return (
            spans[0].first if is_old or (spans and self.size_bytes >= self._max_bytes * share) else self._expired_below
        )

    # Writing

    def append(self, blocks: Sequence[NewBlock], span: Span) -> None:
        """Add `blocks`, which hold all records of `span`, and delete the oldest files beyond the limit in bytes."""
        file_bytes = self._max_bytes // FILES
        group: list[NewBlock] = []
        group_bytes = 0
        for block in blocks:
            if group and group_bytes + len(block.data) > file_bytes:
                self._write(group, span._replace(last=block.span.first - 1, last_ms=block.span.first_ms))
                span = span._replace(first=block.span.first, first_ms=block.span.first_ms)
                group, group_bytes = [], 0
            group.append(block)
            group_bytes += len(block.data)
        self._write(group, span)

    def _write(self, blocks: Sequence[NewBlock], span: Span) -> None:
        file = self._file_for(span)
        assert file.connection is not None
        execute = file.connection.execute
        spans = joined([*file.spans[-1:], span])
        try:
            with file.connection:
                all_marks: list[tuple[int, int]] = []
                for (first, last, first_ms, _), data, terms, marks in blocks:
                    row = (last, first, first_ms, zlib.crc32(data), data)
                    execute("INSERT INTO blocks VALUES (?, ?, ?, ?, ?)", row)
                    execute("INSERT INTO terms (rowid, hashes) VALUES (?, ?)", (last, _hashes(terms)))
                    all_marks += [(_HAS_PEOPLE, last), (_HAS_PARENTS, last), *marks]
                execute(_INSERT_MARKS, (msgspec.json.encode(all_marks).decode(),))
                execute("INSERT OR REPLACE INTO spans VALUES (?, ?, ?, ?)", spans[-1])
            file.spans[-1:] = spans
        except _DAMAGE as error:
            self._on_damage(f"{file.path} is damaged: {error}")
            self._writing = None  # what is readable of it stays, and a new file follows
            file.close()
            raise
        finally:
            file.measure()
            self._add_sizes()
        while self.size_bytes > self._max_bytes and self.delete_oldest():
            pass

    def _file_for(self, span: Span) -> _File:
        """Return the open file to append to. A file ends when it has its share of the bytes or of the time."""

        def has_room(file: _File) -> bool:
            is_recent = not file.spans or span.last_ms - file.spans[0].first_ms < self._keep_ms // FILES
            return is_recent and file.size_bytes < self._max_bytes // FILES

        file = self._writing
        if file is not None and has_room(file):
            return file
        if file is not None:
            self._writing = None
            file.close()
            file.measure()
        if self._is_first_write and self._files and has_room(self._files[-1]):
            file = self._files[-1]
        else:
            self._last_name += 1
            file = _File(self._directory / f"{self._last_name:010}.db")
            self._files.append(file)
        self._is_first_write = False
        try:
            self._open_for_writing(file)
        except BaseException:
            file.close()
            if not file.spans:
                self._delete(file)
            raise
        self._writing = file
        return file

    def _open_for_writing(self, file: _File) -> None:
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        file.close()
        file.connection = connection = _connect(file.path, apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_CREATE)
        wal_pages = min(_WAL_PAGES_MAX, self._max_bytes // FILES // _PAGE_BYTES // 4)
        connection.pragma("journal_mode", "wal")
        connection.pragma("synchronous", "normal")
        connection.pragma("wal_autocheckpoint", wal_pages)
        connection.pragma("journal_size_limit", wal_pages * _PAGE_BYTES)
        if not file.spans:
            with connection:
                connection.execute(_SCHEMA)

    def expire(self, now_ms: int) -> None:
        """Delete the files whose newest record is older than the archive keeps them."""
        while self._files and all(span.last_ms < now_ms - self._keep_ms for span in self._files[0].spans):
            self._expired_below = max((span.last + 1 for span in self._files[0].spans), default=self._expired_below)
            self.delete_oldest()

    def forget_missing(self) -> bool:
        """Close the files that somebody has deleted, which frees their space. Return True if there were any."""
        missing = [file for file in self._files if not file.path.exists()]
        for file in missing:
            self._delete(file)
        return bool(missing)

    def delete_oldest(self) -> bool:
        """Delete the oldest file. Return False if there is none."""
        if not self._files:
            return False
        self._delete(self._files[0])
        return True

    def _delete(self, file: _File) -> None:
        if file is self._writing:
            self._writing = None
        file.close()
        for part in file.parts():
            with contextlib.suppress(FileNotFoundError):
                os.unlink(part)
        self._files.remove(file)
        self._add_sizes()

    def _add_sizes(self) -> None:
        self.size_bytes = sum(file.size_bytes for file in self._files)

    # Reading. The caller ends with `end_reading`.

    def blocks(
        self, query: IndexQuery, *, below: int = NUMBER_MAX, until_ms: int = NUMBER_MAX
    ) -> Iterator[StoredBlock]:
        """Yield, newest first, the blocks that match and that begin below the number `below` and before `until_ms`."""
        for file in reversed(self._files):
            if not file.spans or file.spans[0].first >= below or file.spans[0].first_ms >= until_ms:
                continue
            by_time = "SELECT last FROM blocks WHERE first_ms < ? ORDER BY first_ms DESC, last DESC LIMIT 1"
            by_number = "SELECT last FROM blocks WHERE last >= ? ORDER BY last LIMIT 1"
            newest = self._query(file, by_time, until_ms)
            if not newest:
                continue
            top = min([*newest, *self._query(file, by_number, below)])[0]
            match = _expression(self._clauses_for(file, query))
            while lasts := self._matching(file, match, top):
                for (last,) in lasts:
                    if (block := self._block(file, last)) is not None and block.first < below:
                        yield block
                top = min(top, lasts[-1][0]) - 1

    def blocks_from(self, number: int) -> Iterator[StoredBlock | int]:
        """Yield, oldest first, the blocks that end at or after `number`; for an unreadable part, its last number."""
        for file in self._files:
            while file.spans and number <= file.spans[-1].last:
                found = self._query(file, "SELECT min(last) FROM blocks WHERE last >= ?", number)
                if found == [(None,)]:
                    break
                last = max(number, found[0][0]) if found else file.spans[-1].last
                yield (self._block(file, last) if found else None) or last
                number = last + 1

    def _clauses_for(self, file: _File, query: IndexQuery) -> Clauses:
        """Return the clauses that ask only for terms which all blocks of `file` have."""
        if query.older != query.clauses and not self._is_all_marked(file, _HAS_PEOPLE):
            return query.older
        if query.without_parents is not None and not self._is_all_marked(file, _HAS_PARENTS):
            return query.without_parents
        return query.clauses

    def _is_all_marked(self, file: _File, kind: int) -> bool:
        if kind not in file.is_all_marked:
            statement = "SELECT (SELECT count(*) FROM blocks) = (SELECT count(*) FROM marks WHERE kind = ?)"
            file.is_all_marked[kind] = self._query(file, statement, kind) == [(1,)]
        return file.is_all_marked[kind]

    def _matching(self, file: _File, match: str, top: int) -> list[Any]:
        if not match:
            statement = "SELECT last FROM blocks WHERE last <= ? ORDER BY last DESC LIMIT ?"
            return self._query(file, statement, top, _BLOCKS_PER_QUERY)
        statement = "SELECT rowid FROM terms WHERE terms MATCH ? AND rowid <= ? ORDER BY rowid DESC LIMIT ?"
        return self._query(file, statement, match, top, _BLOCKS_PER_QUERY)

    def block_with(self, number: int) -> StoredBlock | None:
        """Return the block whose range includes `number`."""
        for file in self._files:
            if file.spans and file.spans[0].first <= number <= file.spans[-1].last:
                block = self._block(file, number)
                return block if block is not None and block.first <= number else None
        return None

    def _block(self, file: _File, number: int) -> StoredBlock | None:
        """Return the first block that ends at or after `number`, unless it is damaged."""
        statement = "SELECT last, first, first_ms, data, sum FROM blocks WHERE last >= ? ORDER BY last LIMIT 1"
        for *columns, checksum in self._query(file, statement, number):
            if list(map(type, columns)) == [int, int, int, bytes] and zlib.crc32(columns[-1]) == checksum:
                return StoredBlock(*columns)
            self._on_damage(f"{file.path} is damaged: a block has a wrong checksum")
        return None

    def marks(self, kind: int, first: int, last: int, limit: int = -1) -> list[int]:
        """Return the numbers from `first` to `last` that have a mark of this kind, highest first."""
        statement = "SELECT number FROM marks WHERE kind = ? AND number BETWEEN ? AND ? ORDER BY number DESC LIMIT ?"
        later = [file for file in self._files if file.spans and file.spans[-1].last >= first]
        rows = [row for file in later for row in self._query(file, statement, kind, first, last, limit)]
        return sorted({number for (number,) in rows}, reverse=True)

    def _query(self, file: _File, statement: str, *values: int | str) -> list[Any]:
        try:
            if file.connection is None:
                file.connection = _connect(file.path, apsw.SQLITE_OPEN_READWRITE)
            return file.connection.execute(statement, values).fetchall()
        except (apsw.Error, UnicodeDecodeError) as error:
            self._on_damage(f"{file.path} cannot be read: {error}")
            return []

    def end_reading(self) -> None:
        """Close the files that were opened for reading."""
        for file in self._files:
            if file is not self._writing:
                file.close()


def joined(spans: Sequence[Span]) -> list[Span]:
    """Return `spans` in order, with those that touch or overlap made one."""
    whole: list[Span] = []
    for span in sorted(spans):
        if not whole or span.first > whole[-1].last + 1:
            whole.append(span)
        elif span.last > whole[-1].last:
            whole[-1] = whole[-1]._replace(last=span.last, last_ms=span.last_ms)
    return whole


def _connect(path: Path, flags: int) -> apsw.Connection:
    connection = apsw.Connection(str(path), flags=flags)
    connection.execute("PRAGMA locking_mode = EXCLUSIVE; PRAGMA trusted_schema = OFF").fetchall()
    connection.pragma("cache_size", _CACHE_PAGES)
    return connection


def _read_spans(file: _File) -> list[Span]:
    """Return the spans of a file; none if it was never written."""
    file.connection = connection = _connect(file.path, apsw.SQLITE_OPEN_READWRITE)
    if (version := connection.pragma("user_version")) < 1:
        return []
    check_version(str(file.path), version, HISTORY)
    rows: list[Any] = connection.execute("SELECT first, last, first_ms, last_ms FROM spans ORDER BY first").fetchall()
    if not all(type(value) is int for row in rows for value in row):
        raise apsw.CorruptError("a span is not what was written")
    return [Span(*row) for row in rows]


def _expression(clauses: Clauses) -> str:
    return " AND ".join("(" + " OR ".join(_hashes(terms).split()) + ")" for terms in clauses)


def _hashes(terms: Collection[str]) -> str:
    """Return the terms as FTS5 words. A collision only makes a search read one block more."""
    return struct.pack(f">{len(terms)}I", *map(zlib.crc32, map(str.encode, terms))).hex(" ", 4)
