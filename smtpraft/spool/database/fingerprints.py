"""The fingerprints of recent mail with an `Idempotency-Key:`, by which the queue recognises a repeat.

`smtp/checks/repeats.py` makes a fingerprint, and `Queue` decides which messages have a row. The bounds are part of the
state machine: other values need a new level. A row that has expired counts for nothing, and later rows push it out.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import apsw

from smtpraft.spool.counters import Counters
from smtpraft.spool.database.store import CorruptRow
from smtpraft.spool.database.sums import row_sum

REMEMBERED_S: Final = 24 * 3600
FINGERPRINTS_MAX: Final = 250_000
REMOVED_AT_ONCE: Final = 16  # expired rows, for each new one

FINGERPRINTS_TABLE: Final = (
    "CREATE TABLE fingerprints (message INTEGER PRIMARY KEY, fingerprint BLOB NOT NULL UNIQUE,"
    " expires_ms INTEGER NOT NULL, sum INTEGER) STRICT"
)


class FingerprintRow(NamedTuple):
    """A row without its checksum. Message numbers and cluster time only rise, so the first row expires first."""

    message: int
    fingerprint: bytes
    expires_ms: int


class Fingerprints:
    """Reads and changes the table within the caller's transaction. Discard this object after a rollback."""

    def __init__(self, cursor: apsw.Cursor, counters: Counters) -> None:
        self._cursor = cursor
        self._counters = counters
        self._none_expires_before_ms = 0  # only saves a query

    def first_copy(self, fingerprint: bytes, now_ms: int) -> int:
        """Return the number of the message that has this fingerprint, or 0. An expired row for it is removed."""
        for row in _read(self._cursor, "fingerprint = ?", (fingerprint,)):
            if row.fingerprint != fingerprint:
                raise CorruptRow("the index of the fingerprints does not match its table")
            if now_ms < row.expires_ms:
                return row.message
            self.forget(row.message)
        return 0

    def remember(self, fingerprint: bytes, message: int, now_ms: int) -> None:
        """Add a fingerprint that `first_copy` has not found. If the table is full, its oldest row goes."""
        if now_ms >= self._none_expires_before_ms:
            for row in read_fingerprints(self._cursor, 0, REMOVED_AT_ONCE):
                self._none_expires_before_ms = row.expires_ms
                if now_ms < row.expires_ms:
                    break
                self.forget(row.message)
        if self._counters.fingerprints >= FINGERPRINTS_MAX:
            for row in read_fingerprints(self._cursor, 0, 1):
                self.forget(row.message)
        columns = (message, fingerprint, now_ms + REMEMBERED_S * 1000)
        self._cursor.execute("INSERT INTO fingerprints VALUES (?, ?, ?, ?)", (*columns, row_sum(columns)))
        self._counters.fingerprints += 1

    def forget(self, message: int) -> None:
        """Remove the fingerprint of a message, if it still has one."""
        self._cursor.execute("DELETE FROM fingerprints WHERE message = ?", (message,))
        self._counters.fingerprints -= self._cursor.connection.changes()


def read_fingerprints(cursor: apsw.Cursor, after: int, limit: int) -> list[FingerprintRow]:
    """Return the first `limit` rows of the messages above `after`.

    Raises:
        CorruptRow: a row fails its checksum.
    """
    return _read(cursor, "message > ? ORDER BY message LIMIT ?", (after, limit))


def _read(cursor: apsw.Cursor, condition: str, values: tuple[int | bytes, ...]) -> list[FingerprintRow]:
    rows = []
    for *columns, found in cursor.execute(f"SELECT * FROM fingerprints WHERE {condition}", values).fetchall():  # noqa: S608
        if found != row_sum(columns):
            raise CorruptRow(f"the fingerprint of message {columns[0]!r} is not what was written")
        rows.append(FingerprintRow._make(columns))
    return rows
