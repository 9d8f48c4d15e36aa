"""Decides which messages fit into memory, and evicts others to make room. No I/O, no clock.

A queue may hold millions of messages, and memory only some thousands. A message is *evicted* when due mail needs its
room: it is dropped from memory, and stays in the queue on disk. A message with a job in progress is never evicted.

What must not be lost is the knowledge that a message is on disk. So each message that is turned away or evicted is
entered in `backlog`, and `paging` reads it back:

    due now     It is *spilled*: its number (its id as an integer) joins a list at its destinations. There is one list
                for each *stream*, which is one kind of mail of one sender (`streams`). The message comes back when one
                of those destinations runs low on jobs of that stream. Such a read is a *refill*.
    due later   Only one time is kept for all such messages, the *horizon*: none of them is due before it. The horizon
                is moved earlier if necessary. The message comes back when the clock reaches the horizon.

A message's *weight* is about the number of its open recipients (`memory.weight_of`). What happens to a message that is
not in memory yet depends on the total weight there:

    at any weight               a message that is due after the horizon stays on disk
    up to 1/2 of `loaded_max`   all other messages are admitted
    above 1/2                   a due message is spilled if older mail of its stream is spilled, to keep their order,
                                or if its destinations have no session and already have enough jobs to open one
    above 3/4                   a message that is due later stays on disk: the last quarter is for due mail
    at `loaded_max`             a due message evicts others, in this order:
                                1. messages that wait for a retry, beginning with the message that is due last
                                2. the newest due messages of the longest queues, which would be sent last anyway

A refill also makes room in this order, before it reads.

`loaded_max` is where evictions begin. The limit for all mail is three times as much, because a mailing to slow servers
may fill the memory with running attempts, which cannot be evicted. If the evictions free too little, a message is still
admitted while its sender and route hold less than their share of that limit (`fairness`). Failing that, a stream with
little mail in memory evicts the newest messages of a large stream of the same sender, so that a password reset passes a
newsletter. Otherwise the message is spilled.

An eviction sorts all waiting jobs or all destinations, so it frees room for hundreds of messages at once. If the
waiting messages gave all that room, or if too little could be freed, the next eviction waits for `EVICTION_PAUSE_MS`.
An evicted job stays in its destination's `Ready` and in the heap of waiting jobs. Both skip the job when they reach it,
which costs less than a search for it.
"""

import itertools
from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from smtpraft.delivery.schedule.backlog import Backlog
from smtpraft.delivery.schedule.destination import DestinationQueue
from smtpraft.delivery.schedule.job import IN_PROGRESS, Item, Job, JobState
from smtpraft.delivery.schedule.memory import LoadedMessages
from smtpraft.delivery.schedule.refills import UNCONNECTED_READY_MAX, RefillRequests
from smtpraft.delivery.streams import CANDIDATES_MAX, Stream
from smtpraft.spool.types import MessageInfo, number_of

EVICT_AT_ONCE: Final = 1000
"""The weight of waiting messages that one eviction frees. To evict all would take as long as an election timeout."""
EVICTION_PAUSE_MS: Final = 50
"""One heartbeat interval, so that a batch of large messages does not run many evictions in one pass of the loop."""
KEPT_SHARE: Final = 8
"""The earliest 1/8 of the waiting jobs is never evicted, because it would have to be read again at once."""
LONGEST_QUEUES_SHARE: Final = 64
"""An eviction from the longest queues frees 1/64 of `loaded_max`. That takes some milliseconds, and so is rare."""
SPILL_DESTINATIONS_MAX: Final = 8
"""A message is spilled at this many of its destinations. A refill at any of them loads the message for all."""


class Capacity:
    """Admits messages to `memory`, and moves messages from there to `backlog`."""

    def __init__(self, memory: LoadedMessages, backlog: Backlog, refills: RefillRequests) -> None:
        self._memory = memory
        self._backlog = backlog
        self._refills = refills
        self._loaded_max = memory.loaded_max
        self._paused_until_ms = 0
        self.has_evicted_due = False
        """Set when due mail is evicted from the longest queues. `Paging` clears it."""

    # --- Admission

    def admit(
        self, info: MessageInfo, stream: Stream, weight: int, due_ms: int, now_ms: int, *, is_refill: bool
    ) -> bool:
        """Make room for a message and return True, or enter the message in the backlog and return False.

        `is_refill` is True if the message has just left its backlog.
        """
        if due_ms > now_ms:
            return self._admit_later(info, weight, due_ms)
        if (self._memory.threshold.used + weight) * 2 <= self._loaded_max:
            return True
        queues = self._spill_queues(info, now_ms)
        is_behind = not is_refill and all(self._backlog.has_older(queue, stream) for queue in queues)
        if not is_behind and self._finds_room(stream, weight, queues, now_ms):
            return True
        self._spill(info, stream, weight, queues, now_ms)
        return False

    def _admit_later(self, info: MessageInfo, weight: int, due_ms: int) -> bool:
        has_room = (self._memory.loaded + weight) * 4 <= self._loaded_max * 3
        if has_room and self._backlog.horizon is None:
            return True
        number = number_of(info.id)
        if not self._backlog.is_behind_horizon(due_ms, number):
            if has_room:
                return True
            self._backlog.lower_horizon(due_ms, number)
        return False

    def _finds_room(self, stream: Stream, weight: int, queues: Sequence[DestinationQueue], now_ms: int) -> bool:
        """True if a message that is due at `queues` is wanted there, and fits after evictions."""
        memory = self._memory
        if all(_has_enough_to_connect(queue, stream) for queue in queues):
            return False
        if self.make_room(weight, now_ms) or memory.threshold.room((stream[0], queues[0].route)) >= weight:
            return True
        return memory.holdings.is_light(stream, weight) and self._evict_heavy(stream, weight, queues[0], now_ms)

    def _spill_queues(self, info: MessageInfo, now_ms: int) -> list[DestinationQueue]:
        """Return the destinations at which a message is to be spilled.

        These are `SPILL_DESTINATIONS_MAX` that could take the message soon. If there are fewer such destinations, all
        destinations of the message are returned.
        """
        soon: dict[DestinationQueue, None] = {}
        others: dict[DestinationQueue, None] = {}
        for recipient in info.open_recipients:
            queue = self._memory.queue_of(info, recipient)
            is_soon = recipient.next_attempt_ms <= now_ms and _is_short(queue, UNCONNECTED_READY_MAX - 1)
            (soon if is_soon else others)[queue] = None
            if len(soon) == SPILL_DESTINATIONS_MAX:
                return list(soon)
        return list(soon | others)

    def _spill(
        self, info: MessageInfo, stream: Stream, weight: int, queues: Sequence[DestinationQueue], now_ms: int
    ) -> None:
        self._backlog.spill(info, stream, weight, queues, now_ms)
        for queue in queues:
            self._refills.request_all(queue)

    # --- Eviction

    def make_room(self, weight: int, now_ms: int, refill_quota: int = 0) -> bool:
        """Evict messages until `weight` more fits, if that is possible now. Return whether it fits.

        A refill passes `refill_quota`. Due mail is then evicted only from destinations that wait for a session, and
        each of them keeps that many jobs.
        """
        memory = self._memory
        if memory.loaded + weight <= self._loaded_max:
            return True
        if now_ms < self._paused_until_ms:
            return False
        goal = self._loaded_max - max(weight, EVICT_AT_ONCE)
        self._evict_waiting(goal, now_ms)
        if memory.loaded <= goal and not refill_quota:  # the mail of a refill may yet need another eviction
            self._paused_until_ms = now_ms + EVICTION_PAUSE_MS
        if memory.loaded + weight > self._loaded_max:
            self._evict_from_longest(weight, now_ms, refill_quota)
        if memory.loaded + weight > self._loaded_max:
            self._paused_until_ms = now_ms + EVICTION_PAUSE_MS
            return not len(memory)  # a message that outweighs the limit must fit when it is alone
        return True

    def _evict_waiting(self, goal: int, now_ms: int) -> None:
        """Evict the waiting messages that are due last, until the weight in memory is `goal`."""
        memory = self._memory
        jobs = memory.waiting.by_due_time()
        for job in reversed(jobs[len(jobs) // KEPT_SHARE :]):
            if memory.loaded <= goal:
                break
            if job.state is JobState.WAITING and _states_of(job.item) == {JobState.WAITING}:
                info = job.item.info
                if info.next_attempt_ms > now_ms:
                    self._backlog.lower_horizon(info.next_attempt_ms, number_of(info.id))
                else:  # delayed only in memory (`schedule.NOT_FOUND_RETRY_MS`), so a search by time would miss it
                    self._spill(info, job.stream, job.item.weight, self._spill_queues(info, now_ms), now_ms)
                self._evict(job.item)
        memory.waiting.drop_stale()

    def _evict_from_longest(self, weight: int, now_ms: int, refill_quota: int) -> None:
        """Shorten the longest queues to one common length, and spill their newest messages."""
        memory = self._memory
        queues = [each for each in memory.queues.values() if not (refill_quota and self._refills.is_consuming(each))]
        queues.sort(key=lambda queue: len(queue.ready), reverse=True)
        to_free = max(weight, self._loaded_max // LONGEST_QUEUES_SHARE)
        length_min = max(1, refill_quota)  # a destination's only job may be all the mail of its sender
        length = max(length_min, _common_length([len(queue.ready) for queue in queues], to_free))
        goal = memory.loaded - to_free
        for queue in queues:
            if memory.loaded <= goal or len(queue.ready) <= length:
                break
            self._shorten(queue, length, now_ms)

    def _shorten(self, queue: DestinationQueue, length: int, now_ms: int) -> None:
        """Evict the messages of the jobs beyond `length`, except those that another destination is about to send."""
        evicted: dict[Stream, list[int]] = {}
        weight_max = 1
        kept: list[Job] = []
        for job in queue.ready.newest(len(queue.ready) - length):
            assert isinstance(job, Job)
            if job.state is not JobState.READY:
                continue
            item = job.item
            if any(_is_under_way(other, length) for other in item.jobs.values() if other is not job):
                kept.append(job)
                continue
            evicted.setdefault(item.stream, []).append(number_of(item.info.id))
            weight_max = max(weight_max, item.weight)
            if len(item.jobs) > 1:
                others = [other for other in self._spill_queues(item.info, now_ms) if other is not queue]
                # No refill is requested: the next `Schedule.take` at each destination does that.
                self._backlog.spill(item.info, item.stream, item.weight, others, now_ms)
            self._evict(item)
            self.has_evicted_due = True
        queue.ready.extend(reversed(kept))
        for stream, numbers in evicted.items():
            self._backlog.spill_first((queue, stream), sorted(numbers), weight_max)

    def _evict_heavy(self, light: Stream, weight: int, queue: DestinationQueue, now_ms: int) -> bool:
        """Evict the newest due messages of a heavy stream on the route of `queue`. Return whether `weight` is freed."""
        memory = self._memory
        for item in list(itertools.islice(reversed(memory.items.values()), CANDIDATES_MAX)):
            yields = item.route == queue.route and memory.holdings.yields_to(item.stream, light)
            if yields and _states_of(item) - {JobState.WAITING} == {JobState.READY}:
                for other in self._spill_queues(item.info, now_ms):
                    self._backlog.spill_first((other, item.stream), [number_of(item.info.id)], item.weight)
                    self._refills.request_all(other)
                weight -= item.weight
                self._evict(item)
                if weight <= 0:
                    return True
        return False

    def _evict(self, item: Item) -> None:
        """Drop a message that the caller has entered in the backlog."""
        assert _states_of(item).isdisjoint(IN_PROGRESS), "a running attempt keeps its message in memory"
        self._memory.drop(item)
        item.info = replace(item.info, recipients=())  # its jobs may stay in a silent server's `Ready` for minutes


def _common_length(lengths: Sequence[int], to_free: int) -> int:
    """Return the length to which the longest of `lengths`, in falling order, must be cut to remove `to_free` jobs.

    Return 0 if they do not have that many.
    """
    total = 0
    for count, length in enumerate(lengths, start=1):
        total += length
        following = lengths[count] if count < len(lengths) else 0
        if total - count * following >= to_free:
            return (total - to_free) // count
    return 0


def _states_of(item: Item) -> set[JobState]:
    return {job.state for job in item.jobs.values()}


def _is_short(queue: DestinationQueue, length_max: int) -> bool:
    return len(queue.ready) <= length_max and not queue.suspended and queue.outage is None


def _is_under_way(job: Job, length: int) -> bool:
    """True if a job keeps its message in memory: it is in progress, or due in a queue of at most `length` jobs."""
    return job.state in IN_PROGRESS or (job.state is JobState.READY and _is_short(job.queue, length))


def _has_enough_to_connect(queue: DestinationQueue, stream: Stream) -> bool:
    """True if a destination without a session needs no further job of `stream`.

    A destination waits for its turn to connect once for each stream of its jobs. So the first job of another stream may
    bring that turn sooner, and is still needed.
    """
    if queue.connections or len(queue.ready) < UNCONNECTED_READY_MAX:
        return False
    return not queue.ready.would_name(stream)
