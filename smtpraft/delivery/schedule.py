"""What this node has to deliver, and when: the owned messages in memory, by destination and time. No I/O, no clock.

A message is an `Item`; its recipients at one destination are a `Job` (`jobs` has its states). The queue itself is
replicated, so this is a cache that may forget: `Backlog` knows how to find what was left out, and `begin_search` says
what to read next.

Invariant: what was reported is not taken again before the replicated state shows the result, or says that it did not
count. So nothing is sent again because a report is slow.

Nothing here takes longer because there are more destinations, but for `_level_out`, once in hundreds of messages.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from smtpraft.delivery.backlog import NOTED_MAX, Backlog, ById, ByNumber, ByTime, Search
from smtpraft.delivery.destination import DestinationQueue, Item, Job, JobState
from smtpraft.delivery.routes import NO_ROUTE, Destination, Routes
from smtpraft.spool.types import WHENEVER_MS, Changes, MessageId, MessageInfo, Outcome, Recipient, number_of
from smtpraft.types import NodeId

__all__ = ["Job", "Schedule"]

DOUBTED_MS: Final = 10_000
ATTEMPT_RECIPIENTS_MAX: Final = 500  # of one message: what became of all, and a notice of it, must fit a log entry
WAITING_STALE_MAX: Final = 1000
KEPT_SHARE: Final = 8  # when room is needed, one in so many of the waiting messages stays: the soonest
LEVEL_SHARE: Final = 64  # and then one part in so many of memory is made free at once: some milliseconds
RIPE_AT_ONCE: Final = 500
SEARCH_PAUSE_MS: Final = 50  # what brought nothing is not repeated at once
TIME_PAUSE_MS: Final = 250
SEARCH_MESSAGES: Final = 256
LOOK_SHARE: Final = 10  # once memory is half full: a look at unseen messages took a tenth of the pause after it
REFILL_MESSAGES: Final = 64  # at most, for a destination that has few here and more elsewhere
UNPROVEN_READY_MAX: Final = 8  # of a destination without a connection, once memory is half full
DUE_AHEAD_MS: Final = 15_000
HANDS_OFF: Final = (JobState.BUSY, JobState.REPORTED, JobState.COUNTED, JobState.VOID)
SHOWS_LATER: Final = (JobState.REPORTED, JobState.COUNTED)


class Schedule:
    """The cache. `make_queue` makes the queue of a destination seen for the first time."""

    def __init__(
        self,
        node: NodeId,
        routes: Routes,
        *,
        loaded_max: int,
        make_queue: Callable[[Destination], DestinationQueue],
    ) -> None:
        self._node = node
        self._routes = routes
        self._loaded_max = loaded_max
        self._make_queue = make_queue
        self._items: dict[MessageId, Item] = {}
        self._waiting: list[tuple[int, int, Job]] = []
        self._order = itertools.count()
        self._touched: set[MessageId] | None = None
        self._overtaken = False
        self._hungry: dict[DestinationQueue, None] = {}
        self._level_ms = self._refill_ms = self._time_ms = self._look_ms = 0  # not before
        self._time_is_next = False
        self.backlog = Backlog()
        """What is ours and not here."""
        self.queues: dict[Destination, DestinationQueue] = {}
        self.loaded = 0
        """Recipients in memory."""
        self.ended: dict[MessageId, int] = {}  # reported as delivered at their commit: their epochs, until the answer
        self.deferring: set[DestinationQueue] = set()  # dead: their messages go back to their schedule; the caller's
        self.woken: dict[DestinationQueue, None] = {}  # those that got something due, in order; the caller empties it

    def __len__(self) -> int:
        return len(self._items)

    # --- What the replicated queue says

    def change(self, changes: Changes, now_ms: int) -> None:
        """Follow one applied batch."""
        if changes.resync:
            self.forget_all(now_ms)
        for infos in (changes.accepted, changes.moved_here, changes.deferred, changes.released, changes.flushed):
            self.foresee(infos, now_ms)
        for info in changes.flushed:
            for queue in {self._queue_of(recipient) for recipient in info.open_recipients}:
                queue.hurry()
                self.woken[queue] = None
        for messages in (changes.held, changes.done, changes.deleted, changes.moved_away):
            if self._touched is not None:
                self._touched.update(messages)
            for message in filter(self._items.__contains__, messages):
                self._remove(message)

    def foresee(self, infos: Iterable[MessageInfo], now_ms: int) -> None:
        """Take in messages that are committed, and that the replicated state does not show yet.

        Whatever may be read meanwhile knows nothing of them: if that makes us forget them, `change` brings them back.
        """
        for info in infos:
            if self._touched is not None:
                self._touched.add(info.id)
            self.load(info, now_ms)

    def load(self, info: MessageInfo, now_ms: int, *, noted: bool = False) -> None:
        """Take a message in, or its newer state; what finds no room is known to `backlog`, where this one was noted."""
        item = self._items.get(info.id)
        if item is None:
            if info.owner == self._node and not info.held and self.ended.get(info.id) != info.epoch:
                self._take_in(info, now_ms, noted)
            return
        before = item.info
        if _is_older(info, before):
            return
        item.info = info
        if info.owner != self._node or info.held:
            self._remove(info.id)
        elif item.gone or item.unsure or info.epoch != before.epoch:
            item.gone = item.unsure = False
            self._arrange(item, now_ms)
        elif info.recipients != before.recipients:  # else it was foreseen, and nothing has changed
            self._follow(item, before.recipients, now_ms)

    def _take_in(self, info: MessageInfo, now_ms: int, noted: bool) -> None:
        """Keep a message that is not here, if there is room."""
        recipients = info.open_recipients
        if not recipients:
            return
        due_ms = recipients[0].next_attempt_ms if len(recipients) == 1 else info.next_attempt_ms
        if due_ms > now_ms:
            if self._waits_elsewhere(info, due_ms):
                return
        elif (self.loaded + len(info.recipients)) * 2 > self._loaded_max:
            queues = {self._queue_of(recipient): None for recipient in recipients}
            # It goes behind older ones of its sender, which may be out of memory.
            behind = not noted and all(queue.ready.has(info) and self.backlog.count(queue) for queue in queues)
            if behind or self._is_crowded(info, queues, now_ms):
                self.backlog.note(number_of(info.id), due_ms, queues, now_ms)
                for queue in queues:
                    self._consider(queue)
                return
        item = self._items[info.id] = Item(info)
        self.loaded += len(info.recipients)
        if len(recipients) > 1:
            self._arrange(item, now_ms)
            return
        queue = self._queue_of(recipients[0])  # nearly all messages
        job = item.jobs[queue] = Job(item, queue, (recipients[0].ordinal,))
        queue.loaded += 1
        self._place(job, due_ms, now_ms)

    def _arrange(self, item: Item, now_ms: int) -> None:
        """Make the item's jobs agree with its info, all but those in somebody's hands."""
        found: dict[DestinationQueue, list[int]] = {}
        for recipient in item.info.open_recipients:
            found.setdefault(self._queue_of(recipient), []).append(recipient.ordinal)
        for queue, ordinals in found.items():
            if queue not in item.jobs:
                item.jobs[queue] = Job(item, queue, tuple(ordinals))
                queue.loaded += 1
        self._place_each(item, list(item.jobs.values()), now_ms)

    def _follow(self, item: Item, before: Sequence[Recipient], now_ms: int) -> None:
        """The same when nothing has changed but some recipients; there may be thousands of others."""
        changed = [new for new, old in zip(item.info.recipients, before, strict=True) if new is not old and new != old]
        queues = {self._queue_of(recipient): None for recipient in changed}
        self._place_each(item, [item.jobs[queue] for queue in queues if queue in item.jobs], now_ms)

    def _place_each(self, item: Item, jobs: Sequence[Job], now_ms: int) -> None:
        for job in jobs:
            if job.state in HANDS_OFF and not (job.state in SHOWS_LATER and job.recorded):
                continue
            due_ms = job.next_due_ms()
            if due_ms is None:
                self._drop_job(job)
            else:
                self._place(job, due_ms, now_ms)
        if not item.jobs:
            self._drop(item)

    def _queue_of(self, recipient: Recipient) -> DestinationQueue:
        destination = self._routes.find(recipient.address) or NO_ROUTE
        queue = self.queues.get(destination)
        if queue is None:
            queue = self.queues[destination] = self._make_queue(destination)
        return queue

    def _place(self, job: Job, due_ms: int, now_ms: int) -> None:
        if due_ms <= now_ms:
            if job.state is not JobState.READY:
                self._make_ready(job)
        elif job.state is not JobState.WAITING or job.due_ms != due_ms:
            job.state = JobState.WAITING
            job.due_ms = due_ms
            if len(self._waiting) > WAITING_STALE_MAX + 2 * self.loaded:  # what was flushed leaves its old time behind
                self._waiting = sorted(entry for entry in self._waiting if _waits(entry))
            heapq.heappush(self._waiting, (due_ms, next(self._order), job))

    def _make_ready(self, job: Job) -> None:
        job.state = JobState.READY
        job.queue.ready.append(job)
        self.woken[job.queue] = None

    # --- Time

    def next_due_ms(self, now_ms: int) -> int | None:
        """Return when something becomes due, in memory or not; None: nothing that we know of."""
        while self._waiting and not _waits(self._waiting[0]):
            heapq.heappop(self._waiting)
        first = self._waiting[0][0] if self._waiting else None
        moments = [first] if first is not None else []
        if self._hungry:
            moments.append(self._refill_ms)
        if self.backlog.unseen is not None:
            moments.append(self._look_ms)
        if self.backlog.horizon is not None:
            moments.append(max(self.backlog.horizon[0], self._time_ms))
        return min((moment for moment in moments if moment > now_ms), default=first)

    def ripen(self, now_ms: int) -> None:
        """Make ready what has become due; if it is very much, some of it, and `next_due_ms` is in the past."""
        for _ in range(RIPE_AT_ONCE):
            if not self._waiting or (self._waiting[0][0] > now_ms and _waits(self._waiting[0])):
                return
            entry = heapq.heappop(self._waiting)
            if _waits(entry):
                self._make_ready(entry[2])

    # --- Attempts

    def take(self, queue: DestinationQueue, now_ms: int) -> Job | None:
        """Return the next job that is due, with its recipients: the caller's until `reported` or `put_back`."""
        ready = queue.ready
        found = None
        while ready and found is None:
            job = ready.popleft()
            if job.state is not JobState.READY:
                continue
            job.recipients = job.due(now_ms, ATTEMPT_RECIPIENTS_MAX)
            if job.item.unsure:
                job.state = JobState.IDLE  # until it was read again
            elif not job.recipients:
                job.state = JobState.IDLE
                self._arrange(job.item, now_ms)
            else:
                job.state = JobState.BUSY
                job.epoch = job.item.info.epoch
                found = job
        if self.backlog.noted:
            self._consider(queue)
        return found

    def put_back(self, job: Job, now_ms: int, *, first: bool = False) -> None:
        """The attempt came to nothing that need be reported: the job is as it was, `first` in its queue again."""
        assert job.state is JobState.BUSY
        job.recipients = ()
        if first and job.current:
            job.state = JobState.READY
            job.queue.ready.appendleft(job)
            return
        job.state = JobState.IDLE
        if job.item.gone:
            self._let_go(job)
        else:
            self._arrange(job.item, now_ms)

    def resume(self, job: Job, now_ms: int) -> None:
        """Give back a job whose attempt has not begun. It keeps its turn."""
        if not job.current:
            self.put_back(job, now_ms)
            return
        assert job.state is JobState.BUSY
        job.recipients = ()
        job.state = JobState.READY
        job.queue.ready.resume(job)

    def doubt(self, job: Job) -> None:
        """The message of the attempt is not what we think it is; it must be read again."""
        assert job.state is JobState.BUSY
        job.recipients = ()
        job.reported = {}
        job.state = JobState.VOID
        job.item.unsure = True

    def reported(self, job: Job, outcome: Outcome) -> None:
        """The attempt is over and its outcome goes to the cluster."""
        assert job.state is JobState.BUSY
        job.state = JobState.REPORTED
        job.recipients = ()
        job.reported = {result.ordinal: result.attempt for result in outcome.results}
        job.outcome = outcome

    def answered(self, job: Job | None, outcome: Outcome, counted: bool) -> bool:
        """The cluster has answered a report. Return whether the message must be read again (`end_rereading`)."""
        if job is None:  # it ended at its commit
            if self._touched is not None:
                self._touched.add(outcome.message)
            del self.ended[outcome.message]
        if job is None or job.outcome is not outcome:
            return False  # a late answer: the message has shown the result, and the job has been reported once more
        job.outcome = None
        if job.state is not JobState.REPORTED:
            return False
        if job.item.gone:
            self._let_go(job)
            return False
        if counted:
            job.state = JobState.COUNTED  # `change` brings the new state
            return False
        job.state = JobState.VOID
        job.item.unsure = True
        return True

    # --- Forgetting

    def forget_all(self, now_ms: int) -> None:
        """Everything may have changed. Running attempts go on, but not to their final step before we have read."""
        self._overtaken = True
        for item in list(self._items.values()):
            for job in list(item.jobs.values()):
                if job.state not in HANDS_OFF:
                    self._drop_job(job)
            if item.jobs:
                item.unsure = True
            else:
                self._drop(item)
        self._hungry.clear()
        self.backlog.forget(now_ms)

    @property
    def unsure(self) -> list[MessageId]:
        """Messages of running attempts that may have changed hands: `end_rereading` says what became of each."""
        return [message for message, item in self._items.items() if item.unsure]

    @property
    def unrecorded(self) -> list[MessageId]:
        """Messages with an attempt that runs, or whose result the cluster has not taken yet."""
        return [
            message
            for message, item in self._items.items()
            if any(job.state in (JobState.BUSY, JobState.REPORTED) for job in item.jobs.values())
        ]

    def _remove(self, message: MessageId) -> None:
        item = self._items.get(message)
        if item is None:
            return
        item.gone = True
        for job in list(item.jobs.values()):
            # What is reported stays until it is answered: the message may come back before that, and must not be sent
            # again for want of knowing.
            if job.state not in HANDS_OFF or job.state is JobState.COUNTED:
                self._drop_job(job)
        if not item.jobs:
            self._drop(item)

    def _let_go(self, job: Job) -> None:
        """Nobody works any more on a message that was kept for this attempt."""
        self._drop_job(job)
        if not job.item.jobs:
            self._drop(job.item)

    def _drop(self, item: Item) -> None:
        for job in list(item.jobs.values()):
            self._drop_job(job)
        if self._items.get(item.info.id) is item:
            del self._items[item.info.id]
            self.loaded -= len(item.info.recipients)

    def _drop_job(self, job: Job) -> None:
        job.state = JobState.GONE
        del job.item.jobs[job.queue]
        job.queue.loaded -= 1

    # --- Reading

    def begin_reading(self) -> None:
        """A read of the replicated queue starts: what changes from now on is newer than what it returns."""
        assert self._touched is None
        self._touched = set()
        self._overtaken = False

    def end_reading(self) -> set[MessageId]:
        """Return which messages have changed since the read began: what it returned of them is old."""
        touched, self._touched = self._touched, None
        assert touched is not None
        return touched

    def end_rereading(self, message: MessageId, info: MessageInfo | None, now_ms: int) -> bool:
        """Take in what a read of one message returned, which `answered` or `doubt` asked for; `info` None: it is gone.

        Return False if the message has changed meanwhile: read it once more.
        """
        touched = self.end_reading()
        if self._overtaken or message in touched:
            return message not in self._items
        item = self._items.get(message)
        if item is None:
            return True
        void = [job for job in item.jobs.values() if job.state is JobState.VOID]
        for job in void:
            job.state = JobState.IDLE
        if info is None:
            self._remove(message)
            return True
        self.load(info, now_ms)
        if item.gone:
            self._remove(message)
            return True
        item.unsure = False
        self._arrange(item, now_ms)
        for job in void:
            if job.state is JobState.READY and not job.reported:
                self._place(job, now_ms + DOUBTED_MS, now_ms)  # it is there, and yet it was not
        return True

    def wants_search(self, now_ms: int) -> bool:
        """True if there are messages to read from the queue now. `next_due_ms` says when there will be."""
        return bool(self._hungry and now_ms >= self._refill_ms) or bool(self._searches(now_ms))

    def begin_search(self, now_ms: int) -> Search | None:
        """Return what to read next, None if there is nothing or no room. `end_search` or `give_up_search` follows."""
        search: Search | None = self._refill(now_ms)
        if search is None:
            searches = self._searches(now_ms)
            if not searches:
                return None
            search = searches[-1] if self._time_is_next else searches[0]  # the two kinds alternate
        self.begin_reading()
        # What finds no room while this is read, was not there when it began.
        if isinstance(search, ByTime):
            self.backlog.horizon = None
        elif isinstance(search, ById):
            self.backlog.unseen = None
        return search

    def _refill(self, now_ms: int) -> ByNumber | None:
        """Return what is noted for destinations that have little here, in turn and as far as there is room."""
        if not self._hungry or now_ms < self._refill_ms:
            return None
        self._refill_ms = now_ms + SEARCH_PAUSE_MS  # unless it brings something
        if not self._has_room(max(1, self._loaded_max // 32), now_ms, kept=self._share):
            return None
        left = min(SEARCH_MESSAGES, self._loaded_max - self.loaded)
        asked: dict[DestinationQueue, list[int]] = {}
        while self._hungry and left > 0:
            queue = next(iter(self._hungry))
            del self._hungry[queue]
            numbers = self.backlog.take(queue, min(self._appetite(queue), left))
            if numbers:
                asked[queue] = numbers
                left -= len(numbers)
        return ByNumber(asked) if asked else None

    def _searches(self, now_ms: int) -> list[ByTime | ById]:
        backlog = self.backlog
        found: list[ByTime | ById] = []
        roomy = self.loaded * 4 <= self._loaded_max
        if backlog.unseen is not None and backlog.noted * 2 <= NOTED_MAX and now_ms >= self._look_ms:
            found.append(ById(backlog.unseen, backlog.unseen_due_ms, SEARCH_MESSAGES))
        # What is due must be known; what will be comes along while there is room.
        ahead_ms = DUE_AHEAD_MS if roomy else 0
        if backlog.horizon is not None and now_ms >= self._time_ms and backlog.horizon[0] <= now_ms + ahead_ms:
            found.append(ByTime(backlog.horizon, WHENEVER_MS if roomy else now_ms, SEARCH_MESSAGES))
        return found

    def end_search(self, search: Search, infos: Sequence[MessageInfo], now_ms: int, took_ms: int) -> None:
        """Take in what a search returned, except what has changed since it began. It is over if `infos` are few."""
        touched = self.end_reading()
        if self._overtaken:
            return  # the resync that overtook it has it all read again
        whole = isinstance(search, ByNumber) or len(infos) < search.limit
        if isinstance(search, ByTime):
            self._time_is_next = False
            if not whole:
                self.backlog.draw_in(infos[-1].next_attempt_ms, number_of(infos[-1].id) + 1)
            elif search.until_ms < WHENEVER_MS:
                self.backlog.draw_in(search.until_ms + 1, 0)
                self._time_ms = now_ms + TIME_PAUSE_MS
        elif isinstance(search, ById):
            self._time_is_next = True
            if not whole:
                self.backlog.look_after(number_of(infos[-1].id), search.due_by_ms)
        before = self.loaded
        noted = isinstance(search, ByNumber)
        for info in infos:
            if info.id not in touched:
                self.load(info, now_ms, noted=noted)
        if isinstance(search, ById) and self.loaded == before:
            self._look_ms = now_ms + LOOK_SHARE * max(1, took_ms)
        if not isinstance(search, ByNumber):
            return
        if self.loaded > before or not infos:
            self._refill_ms = now_ms
        for queue in search.asked:
            self._consider(queue)

    def give_up_search(self, search: Search) -> None:
        """A search failed: it is to be done again."""
        self.end_reading()
        if self._overtaken:
            return
        if isinstance(search, ByNumber):
            for queue, numbers in search.asked.items():
                self.backlog.note_first(queue, numbers)
                self._consider(queue)
        elif isinstance(search, ByTime):
            self.backlog.draw_in(search.after[0], search.after[1] + 1)
        else:
            self.backlog.look_after(search.after, search.due_by_ms)

    def _consider(self, queue: DestinationQueue) -> None:
        """Have messages of a destination read that are noted, if it has few here."""
        if queue not in self._hungry and self.backlog.count(queue) and self._appetite(queue):
            self._hungry[queue] = None

    @property
    def _share(self) -> int:
        """Messages of each destination that has more elsewhere: silent ones must not fill memory for minutes."""
        return max(1, min(REFILL_MESSAGES, self._loaded_max // (2 * self.backlog.destinations + 1)))

    def _appetite(self, queue: DestinationQueue) -> int:
        """Return how many messages of a destination to read."""
        if queue.connections or queue in self.deferring:
            return self._share if 2 * len(queue.ready) < self._share else 0
        return 0 if queue.ready else min(self._share, UNPROVEN_READY_MAX)

    # --- Room

    def _is_crowded(self, info: MessageInfo, queues: Iterable[DestinationQueue], now_ms: int) -> bool:
        """True if there is no room for a message that is due at these destinations. Memory is half full."""
        if all(not queue.connections and len(queue.ready) >= UNPROVEN_READY_MAX for queue in queues):
            return True
        return not self._has_room(len(info.recipients), now_ms)

    def _has_room(self, needed: int, now_ms: int, kept: int = 0) -> bool:
        """Return whether there is room, or can be made; with `kept`, by all but so many of each that does not move."""
        if self.loaded + needed <= self._loaded_max:
            return True
        if now_ms < self._level_ms:
            return False
        self._evict_waiting(now_ms)
        if self.loaded + needed > self._loaded_max:
            self._level_out(needed, now_ms, kept)
        if self.loaded + needed > self._loaded_max:
            self._level_ms = now_ms + SEARCH_PAUSE_MS
            return not self._items
        return True

    def _waits_elsewhere(self, info: MessageInfo, due_ms: int) -> bool:
        """True if a message that is due later is left to a search by time. Memory has a quarter for what is due."""
        roomy = (self.loaded + len(info.recipients)) * 4 <= self._loaded_max * 3
        if roomy and self.backlog.horizon is None:
            return False
        number = number_of(info.id)
        if not self.backlog.waits_beyond(due_ms, number):
            if roomy:
                return False
            self.backlog.draw_in(due_ms, number)
        return True

    def _evict_waiting(self, now_ms: int) -> None:
        """Leave all messages that wait to be found by time, but for the soonest."""
        entries = sorted(entry for entry in self._waiting if _waits(entry))
        for _, _, job in entries[len(entries) // KEPT_SHARE :]:
            if all(other.state is JobState.WAITING for other in job.item.jobs.values()):
                info = job.item.info
                number, due_ms = number_of(info.id), info.next_attempt_ms
                if due_ms > now_ms:
                    self.backlog.draw_in(due_ms, number)
                else:  # it waits only here (`DOUBTED_MS`): nothing would find it by time
                    self.backlog.note(number, due_ms, job.item.jobs, now_ms)
                self._drop(job.item)
        self._waiting = [entry for entry in entries if _waits(entry)]  # sorted is a heap

    def _level_out(self, needed: int, now_ms: int, kept: int) -> None:
        """Leave the newest messages of the longest queues to be found by number.

        No destination keeps more than another that has as many: what is left out is made up of the longest queues'
        ends. A good part of memory is made free, so that this happens once in thousands of messages.
        """
        giving = (q for q in self.queues.values() if not (kept and (q.connections or q in self.deferring)))
        queues = sorted(giving, key=lambda queue: len(queue.ready), reverse=True)
        to_free = max(needed, self._loaded_max // LEVEL_SHARE)
        level, above = kept, 0
        for place, queue in enumerate(queues, start=1):
            above += len(queue.ready)
            following = len(queues[place].ready) if place < len(queues) else 0
            if above - place * following >= to_free:
                level = max(kept, (above - to_free) // place)
                break
        enough = self.loaded - to_free
        for queue in queues:
            if self.loaded <= enough or len(queue.ready) <= level:
                break
            self._cut(queue, level, now_ms)

    def _cut(self, queue: DestinationQueue, level: int, now_ms: int) -> None:
        numbers: list[int] = []
        kept: list[Job] = []
        for job in queue.ready.newest(len(queue.ready) - level):
            if job.state is not JobState.READY:
                continue
            item = job.item
            if any(other.state in HANDS_OFF for other in item.jobs.values()):
                kept.append(job)
                continue
            numbers.append(number := number_of(item.info.id))
            others = [other for other in item.jobs if other is not queue]
            self.backlog.note(number, item.info.next_attempt_ms, others, now_ms)
            self._drop(item)
        queue.ready.extend(reversed(kept))
        self.backlog.note_first(queue, sorted(numbers))


def _waits(entry: tuple[int, int, Job]) -> bool:
    return entry[2].state is JobState.WAITING and entry[2].due_ms == entry[0]


def _is_older(info: MessageInfo, than: MessageInfo) -> bool:
    """Attempts only grow and epochs only grow: a read that was overtaken by a change is told by them."""
    if info.epoch != than.epoch:
        return info.epoch < than.epoch
    if len(info.recipients) == 1:
        return info.recipients[0].attempts < than.recipients[0].attempts
    pairs = zip(info.recipients, than.recipients, strict=True)
    return sum(new.attempts - old.attempts for new, old in pairs if new is not old) < 0
