"""Returns the database's free pages to the file system.

SQLite keeps free pages for future rows, so the file stays large after a long queue is delivered, even on a full disk.
"""

from __future__ import annotations

import logging
import os
from time import monotonic
from typing import Final, cast

import apsw

from smtpraft.spool.database.store import Store

log = logging.getLogger(__name__)

FREE_BYTES_MIN: Final = 4 * 1024 * 1024
LIVE_BYTES_MAX: Final = 256 * 1024 * 1024  # VACUUM rewrites the live data: a second or two, in which nothing is applied


def shrink(store: Store) -> int:
    """Run VACUUM if it is worthwhile and there is room; return the bytes freed. Call this on the apply thread."""
    store.cut_log()
    cursor = store.cursor()
    size, pages, free = (
        cast(int, cursor.execute(f"PRAGMA {name}").fetchall()[0][0])
        for name in ("page_size", "page_count", "freelist_count")
    )
    live_bytes = (pages - free) * size
    found = os.statvfs(os.path.dirname(os.path.abspath(store.path)))
    # VACUUM first writes the new pages to SQLite's WAL, which needs free space.
    if free * size < FREE_BYTES_MIN or live_bytes > min(LIVE_BYTES_MAX, found.f_bavail * found.f_frsize // 2):
        return 0
    began = monotonic()
    try:
        cursor.execute("VACUUM")
        store.cut_log()
    except (apsw.BusyError, apsw.FullError, apsw.IOError) as error:
        log.warning("database not shrunk path=%s error=%s", store.path, error)
        return 0
    log.info("database shrunk path=%s bytes=%d seconds=%.2f", store.path, free * size, monotonic() - began)
    return free * size
