"""When and how far the log is cut: behind what the state machine has made durable, and not past what a member that is
there can still use, within bounds. Whoever comes later gets a snapshot.

After `snapshot_threshold` entries (or `snapshot_threshold_bytes`) beyond the `max_log_entries` that are kept for slow
followers, the machine copies what it still needs of the oldest entries and syncs itself; only then does the log forget
them. It goes in steps, so that no step holds the apply thread up for long. While a snapshot is being made nothing is
forgotten: what it needs may be nowhere else.

On a disk that is nearly full nothing is kept but what a member that is there still lacks, and not that either once mail
is refused for want of room: a segment goes as soon as all in it is applied.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from concurrent.futures import Executor, Future
from typing import Final

from smtpraft import fastlog
from smtpraft.cluster.applier import Applier
from smtpraft.cluster.clock import passed_s
from smtpraft.cluster.machine import StateMachine
from smtpraft.cluster.settings import NodeOptions
from smtpraft.cluster.snapshot.snapshots import Snapshots
from smtpraft.cluster.upkeep.disk_health import DiskHealth
from smtpraft.storage import Wal

log = logging.getLogger("smtpraft.cluster.compaction")

STEP_ENTRIES: Final = 5_000
HELD_FACTOR: Final = 4
"""A member that is there but slow is waited for until so many times the usual size of the log, or that of the snapshot
on its way, are kept for it."""
HELD_INTERVAL_S: Final = 60.0
PATIENCE_S: Final = 10.0  # on a full disk, with members that are behind
AGAIN_S: Final = 5.0  # after a step that brought nothing: there was no room for what had to be copied


class Compaction:
    """The compaction of one node's log. Loop thread, but for what the machine does on the apply thread."""

    def __init__(
        self,
        entries: fastlog.Log,
        wal: Wal,
        machine: StateMachine,
        applier: Applier,
        files: Executor,
        options: NodeOptions,
        snapshots: Snapshots,
        disk: DiskHealth,
        *,
        forget: Callable[[int], None],
        clock: Callable[[], float] = passed_s,
    ) -> None:
        """`forget` takes the entries up to an index out of the log in memory, with what the core has queued of them."""
        self._log = entries
        self._forget = forget
        self._clock = clock
        self._wal = wal
        self._machine = machine
        self._applier = applier
        self._files = files
        self._options = options
        self._snapshots = snapshots
        self._disk = disk
        self._running = False
        self._say_at = self._not_before = self._room_at = 0.0
        self.compacted_entries = 0

    def consider(self, retain_index: int, on_failure: Callable[[BaseException], None]) -> None:
        """Start a step if one is due. `retain_index` is the last index that no node needs from this log, of those that
        are there.
        """
        now = self._clock()
        if not self._disk.short_of_room:
            self._room_at = now
        if self._running or self._snapshots.frozen or now < self._not_before:
            return
        to_index = self._target(retain_index)
        if to_index <= self._log.prev_index and self._disk.nearly_full:
            to_index = self._target_without_room(retain_index, now)
        if to_index <= self._log.prev_index:
            return
        self._running = True
        done = self._applier.run(lambda: self._prepare(to_index))
        loop = asyncio.get_running_loop()

        def finish(future: Future[int]) -> None:
            error = future.exception()
            if error is None:
                loop.call_soon_threadsafe(self._cut, min(to_index, future.result()), on_failure)

        done.add_done_callback(finish)

    def _target(self, retain_index: int) -> int:
        """Return the index up to which the log may be cut now; at or below `prev_index` if no step is due."""
        entries = self._log
        applied = self._applier.applied_index
        spare = applied - entries.prev_index - self._options.max_log_entries
        if spare >= self._options.snapshot_threshold:
            keep = self._options.max_log_entries
        elif applied > entries.prev_index and (
            entries.size_bytes(entries.first_index, applied) > 2 * self._options.snapshot_threshold_bytes
        ):
            # Few but large entries: keep the newer half of the bytes instead of a number of entries.
            cut = entries.upto_bytes(entries.first_index, applied, self._options.snapshot_threshold_bytes)
            keep = applied - cut
        else:
            return 0
        wanted = applied - keep
        if retain_index < wanted and self._held_too_much(wanted, max(retain_index, entries.prev_index)):
            retain_index = wanted
        to_index = min(wanted, retain_index, entries.prev_index + STEP_ENTRIES)
        # Behind a follower that catches up the floor rises with every answer: many small steps would cost a sync each.
        least = min(self._options.snapshot_threshold // 5, STEP_ENTRIES)
        if to_index < wanted and to_index - entries.prev_index < least:
            return 0
        return to_index

    def _target_without_room(self, retain_index: int, now: float) -> int:
        """As `_target`, on a disk that is nearly full."""
        applied = self._applier.applied_index
        to_index = min(applied, retain_index) if now - self._room_at < PATIENCE_S else applied
        if not self._wal.compactable(to_index):
            return 0  # The disk has nothing of it.
        return min(to_index, self._log.prev_index + STEP_ENTRIES)

    def _held_too_much(self, wanted: int, retain_index: int) -> bool:
        """True if the log keeps too much for members that are behind. Then they will need a snapshot."""
        if retain_index >= wanted:
            return False
        size_bytes = self._log.size_bytes(retain_index + 1, wanted)
        # A large snapshot takes long, and if the log did not reach back to it in the end, all would begin anew.
        usual = max(self._options.snapshot_threshold_bytes, self._snapshots.copy_bytes)
        too_much = size_bytes > HELD_FACTOR * usual
        now = self._clock()
        if too_much and now >= self._say_at:
            self._say_at = now + HELD_INTERVAL_S
            log.warning(
                "log cut before a slow member had it bytes=%d reason='it lacks what follows index %d, and will need a "
                "snapshot'",
                size_bytes,
                retain_index,
            )
        return too_much

    def _prepare(self, to_index: int) -> int:
        """On the apply thread: save what is still needed, sync it, say how far that is safe."""
        self._machine.before_compaction(to_index)
        return self._machine.checkpoint()

    def _cut(self, to_index: int, on_failure: Callable[[BaseException], None]) -> None:
        self._running = False
        if to_index <= self._log.prev_index:
            self._not_before = self._clock() + AGAIN_S
        if to_index <= self._log.prev_index or self._snapshots.frozen:
            return
        try:
            self.compacted_entries += to_index - self._log.prev_index
            self._forget(to_index)
        except Exception as error:
            on_failure(error)
            return
        log.debug("compacted first_index=%d", self._log.first_index)
        recycled = self._files.submit(self._wal.compact, to_index)
        recycled.add_done_callback(lambda future: _report(future, on_failure))


def _report(future: Future[int], on_failure: Callable[[BaseException], None]) -> None:
    if not future.cancelled() and (error := future.exception()) is not None:
        on_failure(error)
