# ruff: noqa: S608 -- statements are built from names in this file, never from values
"""The statements that change the queue's tables. The state machine runs them in transactions on its own thread.

The tables are defined in schema.sql. The database *is* the state machine's snapshot: it does not record which node it
belongs to, so any node can use a copy of it.

SQLite runs in WAL mode with synchronous=NORMAL, so a commit needs no sync. Commits lost in a power failure are replayed
from the Raft log, which is never compacted beyond what `sync` has made durable. Checkpoints run in `checkpointer`,
never as part of a commit. `sums` describes the checksums that detect corruption of stored rows.
"""

import contextlib
import errno
import importlib.resources
import itertools
import os
from collections.abc import Iterator, Sequence
from typing import Final, cast

import apsw
import msgspec

from smtpraft.runtime.files import sync_directory
from smtpraft.spool.commands import FLAG_EXTRAS, FLAG_ROUTINE, STATE_NUMBERS, STATES
from smtpraft.spool.database.checkpointer import move_pages
from smtpraft.spool.database.files import noted_damage
from smtpraft.spool.database.sums import body_sum, chunk_sum, message_sum, owner_sum, row_sum
from smtpraft.spool.database.total import FORMAT_WITH_FINGERPRINTS, FORMAT_WITH_TOTAL, format_of, keep_total
from smtpraft.spool.errors import SpoolDamaged, SpoolNewer, SpoolUnusable
from smtpraft.spool.message import HELD_AS_KEPT, HELD_AS_NOTIFYING, Extras, QueuedMessage
from smtpraft.spool.types import ORDINAL_BITS, PAGE_RECIPIENTS, BodyPart, Recipient
from smtpraft.storage.disk_space import Room, hold_room, look
from smtpraft.types import NodeId

APPLICATION_ID: Final = 0x736D7471  # "smtq"
FORMAT: Final = 5
FORMAT_MIN: Final = 3  # of the first release
# older versions can corrupt a WAL database that has two connections and a checkpoint
SQLITE_VERSION_MIN: Final = 3_051_003
WAL_KEPT_BYTES: Final = 32 * 1024 * 1024
WAL_HELD_BYTES: Final = 8 * 1024 * 1024  # stays allocated, to record deliveries on a disk that others have filled
BUSY_MS: Final = 10_000  # an operator may open the file with other tools
CACHE_KIB: Final = 16 * 1024
PARTS_PER_DELETE: Final = 8  # SQLite keeps each page that a statement overwrites in memory, until that statement ends
ZEROING_LEAVES_BYTES: Final = 256 * 1024 * 1024  # of free space; by default, a disk with less is close to nearly full

HISTORY_MESSAGES: Final = 10_000

# Format 3 creates this table with its first row.
EXTRAS_TABLE: Final = (
    "CREATE TABLE IF NOT EXISTS extras (message INTEGER PRIMARY KEY, content BLOB NOT NULL, sum INTEGER) STRICT"
)
IS_IN_CUSTODY: Final = f"held >= {HELD_AS_NOTIFYING}"
CUSTODY_INDEX: Final = f"CREATE INDEX messages_custody ON messages (held) WHERE {IS_IN_CUSTODY}"  # since format 4

PAGE_COUNTS: Final = "SELECT * FROM pragma_page_size, pragma_page_count, pragma_freelist_count"

_SCHEMA: Final = importlib.resources.files("smtpraft.spool.database").joinpath("schema.sql")

_MESSAGE_COLUMNS: Final = (
    "id, owner, epoch, held, due_ms, flags, accepted_ms, size_bytes, body_offset, body_bytes,"
    " accepted_by, sender, client_host, helo, auth"
)
_MESSAGE_WIDTH: Final = _MESSAGE_COLUMNS.count(",") + 1
RECIPIENT_COLUMNS: Final = (
    "message, ordinal, address, state, attempts, next_attempt_ms, last_attempt_ms, last_status, last_reply"
)

# Rows are inserted up to 64 to a statement, which then needs only one step and one release of the GIL.
_ROWS: Final = (64, 32, 16, 8, 4, 2, 1)


def _upserts(table: str, width: int) -> dict[int, str]:
    row = "(" + ",".join("?" * width) + ")"
    return {count: f"INSERT OR REPLACE INTO {table} VALUES " + ",".join([row] * count) for count in _ROWS}


type MessageRow = tuple[int, NodeId, int, int, int, int, int, int, int, int, NodeId, str, str, str, str]
type RecipientRow = tuple[int, int, str, int, int, int, int, str, str]
type HistoryRow = tuple[int, int, int, str, str, int, int, str, int, int, str]

_UPSERT_MESSAGES: Final = _upserts("messages", 16)
_UPSERT_RECIPIENTS: Final = _upserts("recipients", 10)
_UPSERT_HISTORY: Final = _upserts("history", 11)
_UPSERT_EXTRAS: Final = _upserts("extras", 3)
_UPSERT_FINGERPRINTS: Final = _upserts("fingerprints", 4)
_SET_META: Final = (
    "UPDATE meta SET applied_index=?, stamp_ms=?, digest=?, point_index=?, point=?, counters=?, notes=?, sum=?"
)
_SET_META_AND_TOTAL: Final = _SET_META + ", total=(SELECT total FROM running)"


class Meta(msgspec.Struct, array_like=True):
    """The single row of `meta`: all that changes with every batch, apart from the messages themselves."""

    applied_index: int
    stamp_ms: int
    digest: bytes
    point_index: int
    point: bytes
    counters: str
    notes: bytes
    copied_index: int


class CorruptRow(Exception):
    """A stored row is corrupt or missing. A caller that knows the database's path converts this to `SpoolDamaged`."""


DAMAGE: Final = (CorruptRow, apsw.CorruptError, apsw.NotADBError, apsw.SQLError, UnicodeDecodeError)
"""The errors that a damaged database can raise. SQLError is included because the schema is stored in its pages too."""


class Store:
    """The connection that writes. All methods except `open` and `close` must be called from the same thread."""

    def __init__(self, path: str) -> None:
        self.path = path
        self.wal_pages = 0
        """Pages in SQLite's write-ahead log after the last commit."""
        self.format = 0
        """The format of the open database. It rises with the cluster's level; see `upgrade`."""
        self.zeroes_bodies = False
        """If True, `delete_bodies` overwrites them if the disk has room: the zeros pass through the WAL."""
        self._connection: apsw.Connection | None = None
        self._cursor: apsw.Cursor
        self._was_rolled_back = False  # the last transaction failed, perhaps for lack of space

    @property
    def has_total(self) -> bool:
        """True if the database keeps the total of its checksums; see `total`."""
        return self.format >= FORMAT_WITH_TOTAL

    @property
    def has_fingerprints(self) -> bool:
        """True if the database has that table; see `fingerprints`."""
        return self.format >= FORMAT_WITH_FINGERPRINTS

    def open(self, *, heeds_mark: bool = True) -> Meta:
        """Open or create the file; return its `meta`.

        Raises:
            SpoolDamaged: the database is damaged, or (with `heeds_mark`) was marked as damaged earlier.
            SpoolUnusable: the file is not a spool, or the SQLite library is too old.
            SpoolNewer: a newer version wrote it.
            OSError: the disk is full, or has failed.
        """
        if apsw.SQLITE_VERSION_NUMBER < SQLITE_VERSION_MIN:
            raise SpoolUnusable(self.path, f"SQLite {apsw.sqlite_lib_version()} is too old: 3.51.3 or newer is needed")
        if heeds_mark and (reason := noted_damage(self.path)) is not None:
            raise SpoolDamaged(self.path, f"found damaged before: {reason}")
        created = not os.path.exists(self.path)
        try:
            connection = apsw.Connection(self.path)
            self._connection = connection
            self._cursor = connection.cursor()
            connection.set_busy_timeout(BUSY_MS)
            self._check_format()
            for pragma in (
                "journal_mode = WAL",
                "synchronous = NORMAL",
                f"journal_size_limit = {WAL_KEPT_BYTES}",
                f"cache_size = -{CACHE_KIB}",
                "temp_store = MEMORY",
                "trusted_schema = OFF",
                "recursive_triggers = ON",
                "secure_delete = ON",
            ):
                self._cursor.execute(f"PRAGMA {pragma}").fetchall()
            connection.set_wal_hook(self._committed)
            if self._pragma("application_id") == 0:
                with self.transaction():
                    self._cursor.execute(_SCHEMA.read_text("utf-8"))
            meta = self.meta()
            self.format = format_of(self._cursor)
            if self.has_total:
                keep_total(self._cursor)
        except DAMAGE as error:
            raise SpoolDamaged(self.path, f"damaged: {error}") from error
        except (apsw.FullError, apsw.IOError, apsw.CantOpenError) as error:
            raise _disk_error(self.path, error) from error
        if created:
            # The file's name lives in the directory, and SQLite does not sync that.
            sync_directory(os.path.dirname(os.path.abspath(self.path)))
        if self.room().free_bytes >= 2 * WAL_HELD_BYTES:  # the rest of the start needs room too
            hold_room(f"{self.path}-wal", WAL_HELD_BYTES)
        return meta

    def open_copy(self) -> Meta:
        """Open a snapshot copy under construction, with exclusive locking and without syncs; return its `meta`.

        Raises:
            SpoolUnusable, SpoolNewer: as `open`.
        """
        self._connection = apsw.Connection(self.path, flags=apsw.SQLITE_OPEN_READWRITE)
        self._cursor = self._connection.cursor()
        self._check_format()
        for pragma in ("locking_mode = EXCLUSIVE", "journal_mode = MEMORY", "synchronous = OFF"):
            self._cursor.execute(f"PRAGMA {pragma}").fetchall()
        self.format = format_of(self._cursor)
        return self.meta()

    def cursor(self) -> apsw.Cursor:
        """Return a cursor for queries."""
        assert self._connection is not None, "the database is open"
        return self._connection.cursor()

    def meta(self) -> Meta:
        """Return the verified `meta` row, which includes the applied index."""
        return read_meta(self._cursor)

    def _check_format(self) -> None:
        connection = self._cursor.connection
        was_writable = not connection.readonly("main")  # SQLite has not read the file's header yet
        application, version = self._pragma("application_id"), self._pragma("user_version")
        if application == 0 and version == 0 and self._pragma("schema_version") == 0:
            return
        if application != APPLICATION_ID:
            try:
                self.meta()
            except DAMAGE:
                raise SpoolUnusable(self.path, f"not a spool (application id {application:#x})") from None
        if version > FORMAT:
            raise SpoolNewer(self.path, f"format {version}, this version reads up to {FORMAT}: upgrade this node")
        check_header(self._cursor)
        if was_writable and connection.readonly("main"):
            raise CorruptRow("the header forbids writing")

    def _pragma(self, name: str) -> int:
        return cast(int, self._cursor.execute(f"PRAGMA {name}").fetchall()[0][0])

    def _committed(self, _connection: apsw.Connection, _name: str, pages: int) -> int:
        # Setting this hook also disables SQLite's automatic checkpoints.
        self.wal_pages = pages
        return apsw.SQLITE_OK

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    # Transactions and durability

    def begin(self) -> None:
        self._cursor.execute("BEGIN IMMEDIATE")

    def refused(self, error: apsw.Error) -> bool:
        """True if a read-only file system refused the write. SQLite rolls the transaction back, as on a full disk.

        A failed sync is different: earlier writes may be lost, and a retry would falsely report success.
        """
        assert self._connection is not None, "the database is open"
        failed_write = getattr(error, "extendedresult", 0) == apsw.SQLITE_IOERR_WRITE
        return failed_write and self._connection.system_errno == errno.EROFS

    def commit(self) -> None:
        self._cursor.execute("COMMIT")
        self._was_rolled_back = False

    def rollback(self) -> None:
        """Roll the transaction back, unless an error has already done so."""
        self._was_rolled_back = True
        if self._connection is not None:
            if self._connection.in_transaction:
                self._cursor.execute("ROLLBACK")
            self.format = format_of(self._cursor)  # the transaction may have been an upgrade

    @contextlib.contextmanager
    def transaction(self) -> Iterator[None]:
        self.begin()
        try:
            yield
            self.commit()
        except BaseException:
            self.rollback()
            raise

    def sync(self) -> None:
        """Make all committed transactions durable, with a synchronous=FULL commit that syncs the whole WAL.

        That commit must change a value: a transaction that rewrites existing values writes no page and syncs nothing.
        """
        self._cursor.execute("PRAGMA synchronous = FULL")
        try:
            with self.transaction():
                self._cursor.execute("UPDATE meta SET syncs = syncs + 1")
        finally:
            self._cursor.execute("PRAGMA synchronous = NORMAL")

    def checkpoint(self) -> None:
        """Checkpoint the WAL on the calling thread, as far as open readers allow."""
        assert self._connection is not None
        with contextlib.suppress(apsw.BusyError, apsw.FullError):
            move_pages(self._connection)

    def cut_log(self) -> bool:
        """Checkpoint the whole WAL and truncate it. Return False if a reader or the disk forbids that."""
        is_cut = self._empty_log("TRUNCATE")
        if is_cut:
            hold_room(f"{self.path}-wal", WAL_HELD_BYTES)
        return is_cut

    def restart_log(self) -> bool:
        """Like `cut_log`, but keep the file's space: the next transaction writes from its start."""
        return self._empty_log("RESTART")

    def _empty_log(self, mode: str) -> bool:
        assert self._connection is not None
        self._connection.set_busy_timeout(0)
        try:
            with contextlib.suppress(apsw.BusyError, apsw.FullError):
                [(is_blocked, _, _)] = self._cursor.execute(f"PRAGMA wal_checkpoint({mode})").fetchall()
                return not is_blocked
        except apsw.IOError as error:
            failed_sync = getattr(error, "extendedresult", 0) == apsw.SQLITE_IOERR_FSYNC
            if failed_sync or self._connection.system_errno != errno.EROFS:
                raise
        finally:
            self._connection.set_busy_timeout(BUSY_MS)
        return False

    def set_meta(
        self, applied_index: int, stamp_ms: int, digest: bytes, point: tuple[int, bytes], counters: str, notes: bytes
    ) -> None:
        columns = (applied_index, stamp_ms, digest, point[0], point[1], counters, notes)
        self._cursor.execute(
            _SET_META_AND_TOTAL if self.has_total else _SET_META, (*columns, meta_sum(columns, self.format))
        )

    # Messages

    def upsert_messages(self, messages: Sequence[QueuedMessage]) -> None:
        rows: list[tuple[int | str, ...]] = []
        for message in messages:
            row = message_row(message)
            rows.append((*row, message_sum(row, len(message.recipients), message.chunks)))
        self._upsert(_UPSERT_MESSAGES, rows)

    def upsert_recipients(self, rows: Sequence[RecipientRow]) -> None:
        self._upsert(_UPSERT_RECIPIENTS, [(*row, row_sum(row)) for row in rows])

    def upsert_history(self, rows: Sequence[HistoryRow]) -> None:
        self._upsert(_UPSERT_HISTORY, rows)

    def upsert_fingerprints(self, rows: Sequence[tuple[int, bytes, int]]) -> None:
        self._upsert(_UPSERT_FINGERPRINTS, [(*row, row_sum(row)) for row in rows])

    def _upsert(self, statements: dict[int, str], rows: Sequence[tuple[int | str | bytes, ...]]) -> None:
        at, left = 0, len(rows)
        for count in _ROWS:
            while left >= count:
                self._cursor.execute(statements[count], list(itertools.chain.from_iterable(rows[at : at + count])))
                at += count
                left -= count

    def insert_extras(self, messages: Sequence[QueuedMessage]) -> None:
        """Store the rarely used fields of `messages`; see `Extras`."""
        if messages:
            self._cursor.execute(EXTRAS_TABLE)
        rows = []
        for message in messages:
            extras = [message.dsn, message.forwarded, message.custody, message.provenance]
            while len(extras) > 2 and extras[-1] is None:  # every release must write the same bytes
                extras.pop()
            columns = (message.number, msgspec.msgpack.encode(extras))
            rows.append((*columns, row_sum(columns)))
        self._upsert(_UPSERT_EXTRAS, rows)

    def delete_fingerprints(self, numbers: Sequence[int]) -> None:
        self._each("DELETE FROM fingerprints WHERE message", numbers)

    def delete_extras(self, numbers: Sequence[int]) -> None:
        self._each("DELETE FROM extras WHERE message", numbers)

    def delete_messages(self, numbers: Sequence[int]) -> None:
        self._each("DELETE FROM messages WHERE id", numbers)
        self._each("DELETE FROM recipients WHERE message", numbers)

    def delete_bodies(self, parts: Sequence[int]) -> None:
        if not parts:
            return
        if not (self.zeroes_bodies and self._has_room_to_zero(parts)):
            self._cursor.execute("PRAGMA secure_delete = FAST").fetchall()
        try:
            for some in itertools.batched(parts, PARTS_PER_DELETE):
                self._each("DELETE FROM bodies WHERE part", some)
        finally:
            self._cursor.execute("PRAGMA secure_delete = ON").fetchall()

    def _has_room_to_zero(self, parts: Sequence[int]) -> bool:
        if self._was_rolled_back:  # a quota does not show in the free space
            return False
        sizes = self._column(
            "SELECT length(content) FROM bodies WHERE part IN (SELECT value FROM json_each(?))", (_json(parts),)
        )
        try:
            return 2 * sum(sizes) + ZEROING_LEAVES_BYTES <= self.room().free_bytes
        except OSError:
            return False

    def room(self) -> Room:
        """Return the free space of the database's disk. Raises OSError."""
        return look(os.path.dirname(os.path.abspath(self.path)))

    def delete_history(self, before_ms: int) -> None:
        """Delete the envelopes of the messages that ended before this time. Neither digest nor total covers them."""
        self._cursor.execute("DELETE FROM history WHERE ended_ms < ?", (before_ms,))

    def _each(self, statement: str, numbers: Sequence[int]) -> None:
        if len(numbers) == 1:
            self._cursor.execute(f"{statement} = ?", (numbers[0],))
        elif numbers:
            self._cursor.execute(f"{statement} IN (SELECT value FROM json_each(?))", (_json(numbers),))

    def load(self, numbers: Sequence[int]) -> list[QueuedMessage]:
        """Return the messages with the given numbers, omitting those that do not exist."""
        if len(numbers) == 1:
            return read_messages(self._cursor, "id = ?", (numbers[0],))
        return read_messages(self._cursor, "id IN (SELECT value FROM json_each(?))", (_json(numbers),))

    def numbers_between(self, after: int, to: int, limit: int) -> list[int]:
        return self._column("SELECT id FROM messages WHERE id > ? AND id <= ? ORDER BY id LIMIT ?", (after, to, limit))

    def oldest_routine_kept(self, first: int) -> int | None:
        """Return the lowest number, from `first` on, of a kept message whose loss is routine."""
        numbers = self._column(
            f"SELECT id FROM messages WHERE {IS_IN_CUSTODY} AND held = ? AND id >= ? AND flags & ? ORDER BY id LIMIT 1",
            (HELD_AS_KEPT, first, FLAG_ROUTINE),
        )
        return numbers[0] if numbers else None

    def oldest_held(self, held: int) -> int:
        """Return the number of the oldest message that is held as notifying, or as kept. The counters show one."""
        numbers = self._column(
            f"SELECT id FROM messages WHERE {IS_IN_CUSTODY} AND held = ? ORDER BY id LIMIT 1", (held,)
        )
        if not numbers:
            raise CorruptRow("a held message is counted, and is missing")
        return numbers[0]

    def move(self, owner: str, live: Sequence[str], epoch: int) -> None:
        """Reassign all messages of `owner` to the nodes in `live`, round-robin in id order."""
        whens = " ".join(f"WHEN {n} THEN ?" for n in range(len(live)))
        self._cursor.execute(
            f"UPDATE messages SET epoch = ?, owner = CASE place % {len(live)} {whens} END,"
            f" sum = sum - epoch + ? + CASE place % {len(live)} {whens} END"
            " FROM (SELECT id AS moved, row_number() OVER (ORDER BY id) - 1 AS place FROM messages WHERE owner = ?)"
            " WHERE id = moved",
            (epoch, *live, epoch - owner_sum(owner), *map(owner_sum, live), owner),
        )

    def moved_to(self, owner: str, epoch: int, limit: int) -> list[int]:
        return self._column(
            "SELECT id FROM messages WHERE owner = ? AND epoch = ? ORDER BY id LIMIT ?", (owner, epoch, limit)
        )

    def numbers_owned(self, owner: str, limit: int) -> list[int]:
        return self._column("SELECT id FROM messages WHERE owner = ? ORDER BY id LIMIT ?", (owner, limit))

    def _column(self, statement: str, values: tuple[int | str, ...]) -> list[int]:
        return [cast(int, row[0]) for row in self._cursor.execute(statement, values)]

    # Uploads: large bodies that arrive in chunks

    def insert_chunk(self, chunk: tuple[int, str, int, int, int, int, int]) -> bool:
        """Insert a chunk, given as (entry, node, upload, number, stamp_ms, body_offset, body_bytes).

        Return False, and change nothing, if its unfinished upload already has a chunk with this number.
        """
        row, checksum = ((*chunk, chunk_sum(chunk, None)), ", ?") if self.has_total else (chunk, "")
        self._cursor.execute(
            f"INSERT INTO chunks VALUES (?, ?, ?, ?, NULL, ?, ?, ?{checksum})"
            " ON CONFLICT (node, upload, number) WHERE message IS NULL DO NOTHING",
            row,
        )
        return self._cursor.connection.changes() == 1

    def oldest_upload_ms(self) -> int | None:
        """Return the earliest stamp among the chunks of unfinished uploads, or None if there are none."""
        return cast("int | None", self._cursor.execute("SELECT min(stamp_ms) FROM chunks WHERE message IS NULL").get)

    def uploaded(self, node: str, upload: int) -> list[tuple[int, BodyPart]]:
        """Return (number, location) for each chunk of an unfinished upload, in order."""
        rows = self._cursor.execute(
            "SELECT number, entry, body_offset, body_bytes FROM chunks"
            " WHERE message IS NULL AND node = ? AND upload = ? ORDER BY number",
            (node, upload),
        )
        return [(number, BodyPart(entry << ORDINAL_BITS, offset, size)) for number, entry, offset, size in rows]

    def tie_chunks(self, node: str, upload: int, message: int) -> None:
        checksum = f", sum = sum + {row_sum((message,))}" if self.has_total else ""
        self._cursor.execute(
            f"UPDATE chunks SET message = ?{checksum} WHERE message IS NULL AND node = ? AND upload = ?",
            (message, node, upload),
        )

    def forget_uploads(self, condition: str, values: tuple[int | str, ...]) -> int:
        """Delete the unfinished uploads that meet `condition`; return the number of chunks deleted."""
        entries = self._column(f"SELECT entry FROM chunks WHERE message IS NULL AND {condition}", values)
        self._delete_chunks(entries)
        return len(entries)

    def delete_chunks_of(self, numbers: Sequence[int]) -> None:
        """Delete the chunks of messages that have left the queue, and their copies."""
        self._delete_chunks(
            self._column(
                "SELECT entry FROM chunks WHERE message IN (SELECT value FROM json_each(?))", (_json(numbers),)
            )
        )

    def _delete_chunks(self, entries: Sequence[int]) -> None:
        self._each("DELETE FROM chunks WHERE entry", entries)
        self.delete_bodies([entry << ORDINAL_BITS for entry in entries])

    # Nodes

    def nodes(self) -> dict[NodeId, tuple[int, bool]]:
        """Return node -> (incarnation, up)."""
        return read_nodes(self._cursor)

    def set_node(self, node: str, incarnation: int, up: bool) -> None:
        columns = (node, incarnation, int(up))
        if self.has_total:
            self._cursor.execute("INSERT OR REPLACE INTO nodes VALUES (?, ?, ?, ?)", (*columns, row_sum(columns)))
        else:
            self._cursor.execute("INSERT OR REPLACE INTO nodes VALUES (?, ?, ?)", columns)

    # Keys and values

    def key_facts(self, key: str) -> tuple[int, int]:
        """Return a key's (revision, value size in bytes), or (0, 0) if it does not exist."""
        rows = self._cursor.execute("SELECT revision, length(value) FROM keys WHERE key = ?", (key,)).fetchall()
        return cast(tuple[int, int], rows[0]) if rows else (0, 0)

    def put_key(self, key: str, value: bytes | memoryview, revision: int) -> None:
        self._cursor.execute(
            "INSERT INTO keys VALUES (?, ?, ?, ?)"
            " ON CONFLICT (key) DO UPDATE SET value=excluded.value, revision=excluded.revision, sum=excluded.sum",
            (key, value, revision, row_sum((key, value, revision))),
        )

    def delete_key(self, key: str) -> None:
        self._cursor.execute("DELETE FROM keys WHERE key = ?", (key,))

    # Copies of bodies

    def parts_between(self, after_index: int, to_index: int) -> list[BodyPart]:
        """Return the body parts still in use whose entries are in (after_index, to_index], in log order."""
        parts = [
            BodyPart(*row)
            for row in self._cursor.execute(
                "SELECT id, body_offset, body_bytes FROM messages WHERE id >= ? AND id < ? AND body_bytes > 0",
                ((after_index + 1) << ORDINAL_BITS, (to_index + 1) << ORDINAL_BITS),
            )
        ]
        parts += [
            BodyPart(entry << ORDINAL_BITS, offset, size)
            for entry, offset, size in self._cursor.execute(
                "SELECT entry, body_offset, body_bytes FROM chunks WHERE entry > ? AND entry <= ?",
                (after_index, to_index),
            )
        ]
        return sorted(parts, key=lambda part: part.number)

    def needed_from(self, after_index: int) -> int | None:
        """Return the first index after `after_index` whose entry holds a body part still in use, or None."""
        after = (after_index + 1,)
        messages = self._cursor.execute(
            f"SELECT id >> {ORDINAL_BITS} FROM messages"
            f" WHERE id >= ? << {ORDINAL_BITS} AND body_bytes > 0 ORDER BY id LIMIT 1",
            after,
        ).fetchall()
        chunks = self._cursor.execute("SELECT entry FROM chunks WHERE entry >= ? ORDER BY entry LIMIT 1", after)
        return min((cast(int, entry) for (entry,) in (*messages, *chunks)), default=None)

    def put_body(self, part: int, content: bytes | memoryview) -> None:
        self._cursor.execute("INSERT OR REPLACE INTO bodies VALUES (?, ?, ?)", (part, content, body_sum(part, content)))

    def set_copied(self, index: int) -> None:
        self._cursor.execute("UPDATE meta SET copied_index = ?, copied_sum = ?", (index, row_sum((index,))))


def _disk_error(path: str, error: apsw.Error) -> OSError:
    """Return the system's error behind SQLite's, which names neither the file nor always the cause."""
    room = look(os.path.dirname(os.path.abspath(path)))
    if isinstance(error, apsw.FullError) or not room.suffices_to_start:
        return OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), path)
    return OSError(errno.EIO, str(error), path)


def check_header(cursor: apsw.Cursor) -> None:
    """Raise CorruptRow if a file that is known to be a queue of a supported format has another header."""
    application, version = cursor.execute("PRAGMA application_id").get, cursor.execute("PRAGMA user_version").get
    if application != APPLICATION_ID:
        raise CorruptRow(f"the header has application id {application:#x}")
    if not FORMAT_MIN <= version <= FORMAT:
        raise CorruptRow(f"format {version} does not exist")


def read_meta(cursor: apsw.Cursor) -> Meta:
    """Return the row of `meta`.

    Raises:
        CorruptRow: the row is missing, or fails its checksum.
    """
    rows = cursor.execute(
        "SELECT applied_index, stamp_ms, digest, point_index, point, counters, notes, copied_index, sum, copied_sum"
        " FROM meta"
    ).fetchall()
    if len(rows) != 1:
        raise CorruptRow(f"table meta has {len(rows)} rows")
    *columns, copied_index, found, copied = rows[0]
    version = format_of(cursor)
    is_intact = found == meta_sum(columns, version) or (found is None and version < FORMAT_WITH_TOTAL)
    if is_intact and copied in {None, row_sum((copied_index,))}:
        with contextlib.suppress(msgspec.ValidationError):
            return msgspec.convert((*columns, copied_index), Meta)
    raise CorruptRow("table meta is not what was written")


def meta_sum(columns: Sequence[object], version: int) -> int:
    """Return the checksum of the row of `meta` in the format `version`; see `sums`."""
    return row_sum((*columns, version) if version >= FORMAT_WITH_TOTAL else columns)


def read_nodes(cursor: apsw.Cursor) -> dict[NodeId, tuple[int, bool]]:
    """Return node -> (incarnation, up).

    Raises:
        CorruptRow: a row fails its checksum.
    """
    nodes = {}
    for node, incarnation, up, *found in cursor.execute("SELECT * FROM nodes ORDER BY node").fetchall():
        if found not in ([], [row_sum((node, incarnation, up))]):  # format 3 has no checksum here
            raise CorruptRow(f"node {node!r} is not what was written")
        nodes[cast(NodeId, node)] = cast(int, incarnation), bool(up)
    return nodes


def read_page(cursor: apsw.Cursor, condition: str, values: tuple[int | str, ...], limit: int) -> list[QueuedMessage]:
    """Like `read_messages` with LIMIT, but end with the message that brings the recipients to `PAGE_RECIPIENTS`."""
    last_ordinal = "SELECT coalesce(max(ordinal), 0) FROM recipients WHERE message = id"
    query = (
        f"SELECT json_group_array(n + 1) FROM (SELECT ({last_ordinal}) AS n FROM messages WHERE {condition} LIMIT ?)"
    )
    counts = msgspec.json.decode(cast(str, cursor.execute(query, (*values, limit)).fetchall()[0][0]))
    fitting = sum(total < PAGE_RECIPIENTS for total in itertools.accumulate(counts))
    return read_messages(cursor, f"{condition} LIMIT ?", (*values, min(limit, fitting + 1)))


def read_messages(cursor: apsw.Cursor, condition: str, values: tuple[int | str, ...]) -> list[QueuedMessage]:
    """Return the messages that meet `condition`, with recipients and chunks. It may end in ORDER BY and LIMIT.

    Raises:
        CorruptRow: a row fails its checksum.
    """
    messages: list[QueuedMessage] = []
    sums: list[int | None] = []
    for *row, found in cursor.execute(f"SELECT {_MESSAGE_COLUMNS}, sum FROM messages WHERE {condition}", values):
        if not (isinstance(row[0], int) and isinstance(row[1], str) and isinstance(row[2], int)):
            raise CorruptRow(f"message {row[0]!r} is not what was written")
        messages.append(QueuedMessage(*cast(MessageRow, row), recipients=[], open_count=0, chunks=(), stored=True))
        sums.append(cast("int | None", found))
    if not messages:
        return messages
    by_number = {message.number: message for message in messages}
    numbers = _json(list(by_number))
    states = STATES
    for *columns, found in cursor.execute(
        f"SELECT {RECIPIENT_COLUMNS}, sum FROM recipients"
        " WHERE message IN (SELECT value FROM json_each(?)) ORDER BY message, ordinal",
        (numbers,),
    ):
        number, ordinal, address, state, *rest = columns
        if found not in {None, row_sum(columns)}:
            raise CorruptRow(f"recipient {ordinal} of message {number:x} is not what was written")
        message = by_number[cast(int, number)]
        recipient = Recipient(ordinal, address, states[state], *rest)
        message.recipients.append(recipient)
        message.open_count += not recipient.state.final
    for number, entry, offset, size in cursor.execute(
        "SELECT message, entry, body_offset, body_bytes FROM chunks"
        " WHERE message IN (SELECT value FROM json_each(?)) ORDER BY message, number",
        (numbers,),
    ):
        by_number[number].chunks += (BodyPart(entry << ORDINAL_BITS, offset, size),)
    if any(message.flags & FLAG_EXTRAS for message in messages):
        _read_extras(cursor, by_number)
    for message, found in zip(messages, sums, strict=True):
        if found not in {None, message_sum(message_row(message), len(message.recipients), message.chunks)}:
            raise CorruptRow(f"message {message.number:x} is not what was written")
    return messages


def _read_extras(cursor: apsw.Cursor, messages: dict[int, QueuedMessage]) -> None:
    """Load the `Extras` of those `messages` that have any."""
    wanted = {number for number, message in messages.items() if message.flags & FLAG_EXTRAS}
    for *columns, found in cursor.execute(
        "SELECT message, content, sum FROM extras WHERE message IN (SELECT value FROM json_each(?))",
        (_json(sorted(wanted)),),
    ):
        number, content = cast(tuple[int, bytes], columns)
        if found != row_sum(columns):
            raise CorruptRow(f"the extras of message {number:x} are not what was written")
        message, extras = messages[number], msgspec.msgpack.decode(content, type=Extras)
        message.dsn, message.forwarded, message.custody = extras.dsn, extras.forwarded, extras.custody
        message.provenance = extras.provenance
        wanted.discard(number)
    if wanted:
        raise CorruptRow(f"the extras of message {min(wanted):x} are missing")


def read_bodies(cursor: apsw.Cursor, condition: str, values: tuple[int | str, ...]) -> dict[int, bytes]:
    """Return the stored body copies that meet `condition`, by part number.

    Raises:
        CorruptRow: a copy fails its checksum.
    """
    return dict(each_body(cursor, condition, values))


def each_body(cursor: apsw.Cursor, condition: str, values: tuple[int | str, ...]) -> Iterator[tuple[int, bytes]]:
    """Yield (part number, content) for each verified body copy that meets `condition`."""
    for part, content, found in cursor.execute(f"SELECT part, content, sum FROM bodies WHERE {condition}", values):
        if not isinstance(content, bytes) or found not in {None, body_sum(cast(int, part), content)}:
            raise CorruptRow(f"the copy of body {part:x} is not what was written")
        yield cast(int, part), content


def message_row(message: QueuedMessage) -> MessageRow:
    return msgspec.structs.astuple(message)[:_MESSAGE_WIDTH]


def recipient_row(message: int, recipient: Recipient) -> RecipientRow:
    return (
        message,
        recipient.ordinal,
        recipient.address,
        STATE_NUMBERS[recipient.state],
        recipient.attempts,
        recipient.next_attempt_ms,
        recipient.last_attempt_ms,
        recipient.last_status,
        recipient.last_reply,
    )


def _json(numbers: Sequence[int]) -> str:
    return msgspec.json.encode(numbers).decode()
