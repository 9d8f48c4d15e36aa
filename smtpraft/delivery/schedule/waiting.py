"""The jobs in memory that are due later, in a heap by due time. No I/O, no clock.

A job is never searched for in the heap. When a job gets another state or due time, its old entry stays in the heap.
Such an entry is *stale*, and is skipped.
"""

import heapq
import itertools
from collections.abc import Iterator
from typing import Final

from smtpraft.delivery.schedule.job import Job, JobState

STALE_MAX: Final = 1000  # entries beyond two for each recipient in memory; a flush makes all entries stale
PROMOTE_AT_ONCE: Final = 500  # so that a newsletter's retry does not delay a heartbeat

_WAITING: Final = JobState.WAITING  # a look-up in the enum is slow

type _Entry = tuple[int, int, Job]
"""The due time, a number that keeps equal times in order, and the job."""


class WaitingJobs:
    """The jobs in the state WAITING."""

    def __init__(self) -> None:
        self._heap: list[_Entry] = []
        self._order = itertools.count()

    def is_empty(self) -> bool:
        """True if there is no entry, not even a stale one."""
        return not self._heap

    def add(self, job: Job, due_ms: int, loaded: int) -> None:
        """Let `job` wait until `due_ms`. `loaded` is the number of recipients in memory."""
        job.state = _WAITING
        job.due_ms = due_ms
        if len(self._heap) > STALE_MAX + 2 * loaded:
            self.drop_stale()
        heapq.heappush(self._heap, (due_ms, next(self._order), job))

    def first_due_ms(self) -> int | None:
        """Return when the first job is due, or None if none waits."""
        heap = self._heap
        while heap and not _is_live(heap[0]):
            heapq.heappop(heap)
        return heap[0][0] if heap else None

    def pop_due(self, now_ms: int) -> Iterator[Job]:
        """Remove up to `PROMOTE_AT_ONCE` entries, and yield their due jobs. The caller gives each its next state."""
        heap = self._heap
        for _ in range(PROMOTE_AT_ONCE):
            if not heap or (heap[0][0] > now_ms and _is_live(heap[0])):
                return
            entry = heapq.heappop(heap)
            if _is_live(entry):
                yield entry[2]

    def in_any_order(self) -> Iterator[Job]:
        """Yield the jobs. A job whose due time has changed may be yielded twice."""
        return (job for _, _, job in self._heap if job.state is _WAITING)

    def by_due_time(self) -> list[Job]:
        """Return the jobs, the earliest first."""
        self.drop_stale()
        return [job for _, _, job in self._heap]

    def drop_stale(self) -> None:
        """Remove the stale entries."""
        self._heap = sorted([entry for entry in self._heap if _is_live(entry)])  # a sorted list is a heap

    def clear(self) -> None:
        """Remove all entries."""
        self._heap.clear()


def _is_live(entry: _Entry) -> bool:
    return entry[2].state is _WAITING and entry[2].due_ms == entry[0]
