"""Keeps a compaction step on a tight disk from taking the space that the node needs for its work.

The machine copies the live data of a segment before the log can give that segment up. So the step borrows the space of
the spares, and the freed segment becomes a spare. If the copies still would take the disk below a watermark, the step
waits: it would only move the data, which may be gone later. It does not wait if most of the log is dead, because the
growing log would then cross the same watermark, and might leave no room for the copies at all.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence

from smtpraft.cluster.base.machine import StateMachine
from smtpraft.storage import Wal
from smtpraft.storage.disk_space import Watermarks

log = logging.getLogger("smtpraft.cluster.compaction")


class Headroom:
    """Has a machine with `bytes_to_copy` copy within the free space. Runs on the apply thread."""

    def __init__(self, machine: StateMachine, wal: Wal, marks: Watermarks, free_bytes: Callable[[], int]) -> None:
        self._machine = machine
        self._bytes_to_copy: Callable[[int], int] = getattr(machine, "bytes_to_copy", lambda _: 0)
        self._wal = wal
        self._marks = marks
        self._free_bytes = free_bytes

    def prepare(self, stops: Sequence[int], applied_index: int, log_bytes: int) -> int:
        """Have the machine copy up to each of the rising indexes `stops`, as long as the rest fits, and sync.

        Return the index up to which the log may be cut, or 0. `log_bytes` is the log's size up to `applied_index`.
        """
        reached = self._copy(stops, applied_index, log_bytes)
        return min(reached, self._machine.checkpoint()) if reached else 0

    def _copy(self, stops: Sequence[int], applied_index: int, log_bytes: int) -> int:
        reached, floor_bytes = 0, self._marks.next_below(self._free_bytes())
        for stop in stops:
            needed_bytes = self._bytes_to_copy(stops[-1])
            if not needed_bytes:
                self._machine.before_compaction(stops[-1])
                return stops[-1]
            lacking_bytes = floor_bytes + needed_bytes - self._free_bytes()
            is_too_much = lacking_bytes > self._wal.spares * self._marks.segment_bytes
            if is_too_much and 2 * self._bytes_to_copy(applied_index) > log_bytes:
                log.debug("compaction waits for room bytes=%d", lacking_bytes)
                break
            if lacking_bytes > 0:
                self._wal.drop_spares()
            self._machine.before_compaction(stop)
            reached = stop
        return reached
