"""Decides what to read from the queue on disk next. No I/O, no clock: `loader` runs the reads.

A message of this node is not in memory if `capacity` has turned it away or evicted it, or if it has not been read since
the start. `backlog` keeps track of such messages, and each comes back by one of three searches:

    by number   A spilled message is due already, and its number is in the list of its stream at its destinations. It
                is read when one of those destinations runs low on jobs of that stream (`refills`). These *refills* go
                first, because a destination is waiting for them. A refill may evict other messages to make room.
    by time     Messages that are due later are read, earliest first, when the clock reaches the horizon. While at most
                1/4 of `loaded_max` is used, the search begins `DUE_AHEAD_MS` earlier, and reads beyond what is due.
    by id       Due messages whose numbers are not known are *unseen*, and the queue is scanned for them in the order
                of its ids. That is needed after a start or a takeover, after a change of routes has made the lists
                useless, and when the lists have reached `SPILLED_MAX`.

Searches by time and by id alternate, so that a long scan delays no retry. Each message that is found passes `capacity`
like a new message. So a scan of a million messages loads some, and spills the others at eight bytes each.

Only one read runs at a time, and the queue changes meanwhile. `ReadInProgress` keeps an old result from replacing a
newer state.

While memory is full, a search may read messages only to leave them on disk again. So each kind of search has a pause
before it is repeated in that case. Without the pauses, a full memory would keep the disk and the event loop busy.
"""

from collections.abc import Sequence
from typing import Final

from smtpraft.delivery.fairness import SenderRoute
from smtpraft.delivery.schedule.backlog import SPILLED_MAX, Backlog, BacklogKey, ById, ByNumber, ByTime, Search
from smtpraft.delivery.schedule.capacity import EVICT_AT_ONCE, EVICTION_PAUSE_MS, Capacity
from smtpraft.delivery.schedule.memory import LoadedMessages
from smtpraft.delivery.schedule.refills import RefillRequests
from smtpraft.spool.types import TIME_MAX_MS, MessageId, MessageInfo, id_of_number, is_full_page, number_of

SEARCH_MESSAGES: Final = 256
"""The page of one search. Loading it takes a few milliseconds of the loop."""
REFILL_WEIGHT: Final = 2 * EVICT_AT_ONCE
"""About the most that one refill reads: more would not fit after the evictions that it may cause."""
REFILL_SHARE: Final = 32
"""A refill waits until 1/32 of `loaded_max` is free, so that a full memory is refilled in batches."""
REFILL_PAUSE_MS: Final = EVICTION_PAUSE_MS
"""The pause after a refill that has added nothing to memory. No room can be made sooner."""
TIME_PAUSE_MS: Final = 250
"""The pause between searches by time while memory is short. A retry may be late by this much."""
SCAN_PAUSE_FACTOR: Final = 10
"""A page of the scan by id that loaded nothing is followed by a pause ten times as long as its read."""
DUE_AHEAD_MS: Final = 15_000
"""Long enough for a slow disk to have read the messages before they are due."""


class ReadInProgress:
    """What has happened since the running read of the queue began.

    Invariant: a message in the read's result is loaded only if it is not in `changed`, and the read is not obsolete.
    So a read never replaces a newer state of a message with an older state.
    """

    __slots__ = ("changed", "growth", "is_obsolete")

    def __init__(self) -> None:
        self.changed: set[MessageId] | None = None
        """The messages that were changed or loaded during the read. None while no read runs."""
        self.is_obsolete = False
        """True if the backlog was reset during the read, so that everything is read again anyway."""
        self.growth = 0
        """The weight that the read has added to memory, less what it has evicted."""

    def begin(self) -> None:
        """Start tracking changes: from now on they are newer than the result of the read."""
        assert self.changed is None, "only one read runs at a time"
        self.changed = set()
        self.is_obsolete = False
        self.growth = 0

    def end(self) -> set[MessageId]:
        """Stop tracking, and return `changed`."""
        changed, self.changed = self.changed, None
        assert changed is not None
        return changed


class Paging:
    """Plans the searches. The caller passes each result to `Schedule.load_found`, and then calls `end_search`."""

    def __init__(
        self,
        memory: LoadedMessages,
        backlog: Backlog,
        refills: RefillRequests,
        capacity: Capacity,
        read: ReadInProgress,
    ) -> None:
        self._memory = memory
        self._backlog = backlog
        self._refills = refills
        self._capacity = capacity
        self._read = read
        self._loaded_max = memory.loaded_max
        self._refill_at_ms = 0
        self._by_time_at_ms = 0
        self._by_id_at_ms = 0
        """These three are the earliest times for the next search of each kind."""
        self._is_by_time_next = False

    def restart(self, now_ms: int) -> None:
        """Forget what is known of the messages on disk, so that all are read again."""
        self._read.is_obsolete = True
        self._refills.waiting.clear()
        self._backlog.forget(now_ms)

    def search_times_ms(self) -> list[int]:
        """Return the earliest time of each kind of search that has something to read."""
        times_ms = []
        if self._refills.waiting:
            times_ms.append(self._refill_at_ms)
        if self._backlog.unseen is not None:
            times_ms.append(self._by_id_at_ms)
        if self._backlog.horizon is not None:
            times_ms.append(max(self._backlog.horizon[0], self._by_time_at_ms))
        return times_ms

    def wants_search(self, now_ms: int) -> bool:
        """True if there are messages to read from the queue now."""
        return bool(self._refills.waiting and now_ms >= self._refill_at_ms) or bool(self._scans(now_ms))

    def begin_search(self, now_ms: int) -> Search | None:
        """Return the next search, or None if none can run now. End it with `end_search` or `give_up_search`."""
        search: Search | None = self._refill(now_ms)
        if search is None:
            scans = self._scans(now_ms)
            if not scans:
                return None
            search = scans[-1] if self._is_by_time_next else scans[0]
        self._read.begin()
        # Clear the mark, so that messages that are evicted during the read set it again.
        if isinstance(search, ByTime):
            self._backlog.horizon = None
        elif isinstance(search, ById):
            self._backlog.unseen = None
        return search

    def end_search(self, search: Search, infos: Sequence[MessageInfo], now_ms: int, took_ms: int) -> None:
        """Note where the next search goes on. `infos` is the whole result, which has been loaded."""
        self._read.end()
        if self._read.is_obsolete:
            return
        match search:
            case ByNumber():
                self._end_refill(search, infos, now_ms)
            case ByTime():
                self._end_by_time(search, infos, now_ms)
            case ById():
                self._end_by_id(search, infos, now_ms, took_ms)

    def give_up_search(self, search: Search) -> None:
        """Undo `begin_search` after a failed read, so that the search is repeated."""
        self._read.end()
        if self._read.is_obsolete:
            return
        match search:
            case ByNumber():
                for key, numbers in search.asked.items():
                    self._backlog.spill_first(key, numbers)
                    self._refills.request_all(key[0])
            case ByTime(after=(due_ms, number)):
                self._backlog.lower_horizon(due_ms, number + 1)
            case ById():
                self._backlog.mark_unseen(search.after, search.due_by_ms)

    # --- By number

    def _refill(self, now_ms: int) -> ByNumber | None:
        """Return a search for the backlogs that wait for a refill, as far as there is room."""
        refills = self._refills
        if not refills.waiting or now_ms < self._refill_at_ms:
            return None
        self._refill_at_ms = now_ms + REFILL_PAUSE_MS  # `_end_refill` lifts the pause if the search gains something
        self._capacity.has_evicted_due = False
        batch_weight = max(1, self._loaded_max // REFILL_SHARE)
        first_weight = self._weight_in(next(iter(refills.waiting)))
        self._capacity.make_room(max(batch_weight, first_weight), now_ms, refills.quota)
        asked: dict[BacklogKey, list[int]] = {}
        asked_weight = 0
        left_count = SEARCH_MESSAGES

        def fits(sender_route: SenderRoute, key: BacklogKey) -> bool:
            weight = self._weight_in(key)
            room_min = 1 if self._memory.holdings.is_light(key[1], weight) else batch_weight  # urgent mail never waits
            return self._room(sender_route) >= max(room_min, asked_weight + weight)

        while left_count > 0 and asked_weight < REFILL_WEIGHT and (turn := refills.waiting.pop(fits)) is not None:
            sender_route, _, key = turn
            weight = self._weight_in(key)
            fitting_count = min(self._room(sender_route) - asked_weight, REFILL_WEIGHT) // weight
            numbers = self._backlog.take(key, min(refills.wanted_count(key), left_count, fitting_count))
            left_count -= max(1, len(numbers))
            # Another of its destinations may have loaded a message.
            numbers = [number for number in numbers if id_of_number(number) not in self._memory.items]
            if numbers:
                asked.setdefault(key, []).extend(numbers)
                asked_weight += weight * len(numbers)
            elif key not in asked:
                refills.request(key)
        return ByNumber(asked) if asked else None

    def _room(self, sender_route: SenderRoute) -> int:
        """Return the weight that `sender_route` may load without an eviction."""
        return max(self._loaded_max - self._memory.loaded, self._memory.threshold.room(sender_route))

    def _weight_in(self, key: BacklogKey) -> int:
        """Return the room that a refill needs for one message of a backlog. A heavier message evicts more later."""
        return min(self._backlog.weight(key), EVICT_AT_ONCE, max(1, self._loaded_max // 4))

    def _end_refill(self, search: ByNumber, infos: Sequence[MessageInfo], now_ms: int) -> None:
        # A refill that has evicted due mail gains nothing. Without a pause, two lists would evict each other for ever.
        has_gained = self._read.growth > 0 and not self._capacity.has_evicted_due
        if has_gained or not infos:
            self._refill_at_ms = now_ms
        for queue, _ in search.asked:
            self._refills.request_all(queue)

    # --- By time and by id

    def _scans(self, now_ms: int) -> list[ByTime | ById]:
        """Return the searches by id and by time that may run now, in that order."""
        backlog = self._backlog
        found: list[ByTime | ById] = []
        if backlog.unseen is None and backlog.horizon is None:
            return found
        if backlog.unseen is not None and backlog.spilled_count * 2 <= SPILLED_MAX and now_ms >= self._by_id_at_ms:
            found.append(ById(backlog.unseen, backlog.unseen_due_ms, SEARCH_MESSAGES))
        has_room = self._memory.loaded * 4 <= self._loaded_max
        ahead_ms = DUE_AHEAD_MS if has_room else 0
        if backlog.horizon is not None and now_ms >= self._by_time_at_ms and backlog.horizon[0] <= now_ms + ahead_ms:
            found.append(ByTime(backlog.horizon, TIME_MAX_MS if has_room else now_ms, SEARCH_MESSAGES))
        return found

    def _end_by_time(self, search: ByTime, infos: Sequence[MessageInfo], now_ms: int) -> None:
        self._is_by_time_next = False
        if is_full_page(infos, search.limit):
            self._backlog.lower_horizon(infos[-1].next_attempt_ms, number_of(infos[-1].id) + 1)
        elif search.until_ms < TIME_MAX_MS:
            self._backlog.lower_horizon(search.until_ms + 1, 0)
            self._by_time_at_ms = now_ms + TIME_PAUSE_MS

    def _end_by_id(self, search: ById, infos: Sequence[MessageInfo], now_ms: int, took_ms: int) -> None:
        self._is_by_time_next = True
        if is_full_page(infos, search.limit):
            self._backlog.mark_unseen(number_of(infos[-1].id), search.due_by_ms)
        if self._read.growth == 0:
            self._by_id_at_ms = now_ms + SCAN_PAUSE_FACTOR * max(1, took_ms)
