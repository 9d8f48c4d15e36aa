# ruff: noqa: S608 -- statements are built from names in this file, never from values
"""Upgrades the queue's database to format 4, in which every replicated row has a checksum and `meta` has their total.

Older formats are upgraded when the file is opened. This one waits for the entry that raises the cluster to
`Feature.TOTAL`: until then an older release must be able to open the file, or a snapshot of it.
"""

from __future__ import annotations

from typing import Final

from smtpraft.spool.database.revisions import REVISIONS_TABLE
from smtpraft.spool.database.store import CUSTODY_INDEX, EXTRAS_TABLE, RECIPIENT_COLUMNS, Store, read_messages
from smtpraft.spool.database.sums import chunk_sum, row_sum
from smtpraft.spool.database.total import FORMAT_WITH_TOTAL, keep_total, recompute
from smtpraft.spool.records import RECORDS_TABLE

PAGE_MESSAGES: Final = 500

_SCHEMA_CHANGES: Final = (
    EXTRAS_TABLE,
    RECORDS_TABLE,
    REVISIONS_TABLE,
    CUSTODY_INDEX,
    "ALTER TABLE nodes ADD COLUMN sum INTEGER",
    "ALTER TABLE chunks ADD COLUMN sum INTEGER",
    "ALTER TABLE meta ADD COLUMN total INTEGER NOT NULL DEFAULT 0",
    f"PRAGMA user_version = {FORMAT_WITH_TOTAL}",
)
_MISSING_SUMS: Final = {
    "recipients": f"row_sum({RECIPIENT_COLUMNS})",
    "keys": "row_sum(key, value, revision)",
    "nodes": "row_sum(node, incarnation, up)",
    "chunks": "chunk_sum(message, entry, node, upload, number, stamp_ms, body_offset, body_bytes)",
}


def add_total(store: Store) -> int:
    """Upgrade the database within the machine's transaction, and return the total. All changes must be written."""
    cursor = store.cursor()
    for statement in _SCHEMA_CHANGES:
        cursor.execute(statement)
    cursor.connection.create_scalar_function("row_sum", lambda *columns: row_sum(columns))
    cursor.connection.create_scalar_function("chunk_sum", lambda message, *columns: chunk_sum(columns, message))
    for table, checksum in _MISSING_SUMS.items():
        cursor.execute(f"UPDATE {table} SET sum = {checksum} WHERE sum IS NULL")
    after = 0
    while messages := read_messages(cursor, "id > ? AND sum IS NULL ORDER BY id LIMIT ?", (after, PAGE_MESSAGES)):
        store.upsert_messages(messages)
        after = messages[-1].number
    keep_total(cursor)
    store.has_total = True
    return recompute(cursor)
