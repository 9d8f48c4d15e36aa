"""The in-memory schedule of the messages that this node owns, by destination and due time. No I/O, no clock.

A message is an `Item`, and its recipients at one destination are a `Job` (see `JobState`). The schedule is a cache of
the replicated queue: `Backlog` tracks the messages that are not in it, and `begin_search` returns what to read next.

Invariant: a reported job is not taken again until the replicated state shows its result, or the cluster has rejected
that result. So a slow report never causes a duplicate.

Invariant: after a change of routes, a message is regrouped only while none of its jobs is in progress. So a recipient
is never in an attempt at its old destination and in one at its new destination.

Invariant: a fast job (see `Job`) is expanded before anything but its delivery changes its message or its route. The
jobs of one message are expanded together.

Invariant: no attempt begins for a message in `leaving`.

Beyond `loaded_max` recipients, messages are evicted. But one that has a running attempt must stay, and a mailing may
fill the memory with those. So `loaded_max` is one flow's third of the real limit, and other flows still get their
shares (`fairness`). Within a full share, a light stream displaces a heavy one (`streams`).

Only `_level_out`, which runs once in hundreds of messages, takes longer with more destinations.
"""

from __future__ import annotations

import heapq
import itertools
from collections import deque
from collections.abc import Callable, Container, Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from smtpraft.delivery.backlog import NOTED_MAX, Backlog, ById, ByNumber, ByTime, Line, Search
from smtpraft.delivery.destination import DestinationQueue, Item, Job, JobState
from smtpraft.delivery.fairness import Flow, Shares, Turns, sender_of
from smtpraft.delivery.routes import NO_ROUTE, Destination, RouteKind, Routes
from smtpraft.delivery.streams import CANDIDATES_MAX, Holdings, Stream, StreamWords
from smtpraft.spool.types import (
    TIME_MAX_MS,
    Announced,
    Changes,
    FastMessage,
    MessageId,
    MessageInfo,
    Outcome,
    Recipient,
    Reportable,
    id_of_number,
    is_full_page,
    number_of,
)
from smtpraft.types import NodeId

NOT_FOUND_RETRY_MS: Final = 10_000
ATTEMPT_RECIPIENTS_MAX: Final = 500  # per attempt: its results and its notification must fit into one log entry
FAST_RECIPIENTS: Final = 20  # a message with more gets ordinary jobs
FINAL_PER_OPEN: Final = 8  # this many finished recipients weigh as much as an open one, which may have a job
NOTED_AT: Final = 8  # destinations that note one message; the first that wants it loads it for all
WAITING_STALE_MAX: Final = 1000
KEPT_SHARE: Final = 8  # an eviction keeps at least the earliest 1/8 of the waiting jobs
LEVEL_SHARE: Final = 64  # levelling frees 1/64 of the capacity at once, which takes some milliseconds
PROMOTE_AT_ONCE: Final = 500
REGROUP_AT_ONCE: Final = 250  # recipients
EVICT_AT_ONCE: Final = 1000  # recipients; to evict all would take as long as an election timeout
SEARCH_PAUSE_MS: Final = 50  # the pause after a search that loaded nothing, and between evictions
TIME_PAUSE_MS: Final = 250
SEARCH_MESSAGES: Final = 256
LOOK_SHARE: Final = 10  # a scan of unseen messages that loaded nothing is followed by a pause 10 times as long
REFILL_MESSAGES: Final = 64  # the most messages loaded at once from one destination's backlog
REFILL_WEIGHT: Final = 2 * EVICT_AT_ONCE  # about the most that one refill reads
UNCONNECTED_READY_MAX: Final = 8  # due jobs of a destination without a session, once memory is half full
DUE_AHEAD_MS: Final = 15_000
IN_PROGRESS: Final = (JobState.BUSY, JobState.REPORTED, JobState.COUNTED, JobState.VOID)
AWAITING_APPLY: Final = (JobState.REPORTED, JobState.COUNTED)

# A look-up in the enum is slow.
_IDLE: Final = JobState.IDLE
_WAITING: Final = JobState.WAITING
_READY: Final = JobState.READY
_BUSY: Final = JobState.BUSY
_REPORTED: Final = JobState.REPORTED
_COUNTED: Final = JobState.COUNTED
_VOID: Final = JobState.VOID
_GONE: Final = JobState.GONE
_DISCARD: Final = RouteKind.DISCARD
_SMTP: Final = RouteKind.SMTP
_LMTP: Final = RouteKind.LMTP


class Schedule:
    """The cache of owned messages. `make_queue` creates the queue of a new destination."""

    def __init__(
        self,
        node: NodeId,
        routes: Routes,
        *,
        loaded_max: int,
        make_queue: Callable[[Destination], DestinationQueue],
        revoke: Callable[[MessageId], None] = lambda message: None,
        on_rerouted: Callable[[MessageId], None] = lambda message: None,
        is_trusted: Callable[[str], bool] = lambda client_host: False,
    ) -> None:
        """`revoke` is called with a message whenever `Job.current` may have become false for its attempts.

        `on_rerouted` is called with a message that waits for a retry and has got a new destination.
        `is_trusted` is that of `StreamWords`.
        """
        self._revoke = revoke
        self._on_rerouted = on_rerouted
        self._node = node
        self._routes = routes
        self._routing = 0  # counts the changes of `_routes`
        self._to_regroup: deque[Item] = deque()
        self._loaded_max = loaded_max
        self._make_queue = make_queue
        self._items: dict[MessageId, Item] = {}
        self._fast: dict[MessageId, list[Job]] = {}  # no message is both here and in `_items`
        self._waiting: list[tuple[int, int, Job]] = []
        self._order = itertools.count()
        self._touched: set[MessageId] | None = None
        self._growth = 0  # of `loaded`, by the current search
        self._has_cut = False  # since the current refill began
        self._overtaken = False
        self._needs_refill: Turns[Line] = Turns()
        self._shares = Shares(3 * loaded_max)
        self._words = StreamWords(is_trusted)
        self._level_ms = self._refill_ms = self._time_ms = self._look_ms = 0  # the earliest time for each step
        self._time_is_next = False
        self.holdings = Holdings()
        """The recipients in memory, by stream. Fast jobs count only for `mx:`, which saves relayed mail the time."""
        self.backlog = Backlog()
        """The owned messages that are not in memory."""
        self.queues: dict[Destination, DestinationQueue] = {}
        self.ended: dict[MessageId, int] = {}  # epochs of messages discarded at commit, until the report is answered
        self.deferring: set[DestinationQueue] = set()  # destinations whose jobs are being deferred; set by the caller
        self.leaving: set[MessageId] = set()  # messages whose move may commit: see `end_leaving`; set by the caller
        self.woken: dict[DestinationQueue, None] = {}  # destinations with newly due jobs; the caller empties it

    def __len__(self) -> int:
        return len(self._items) + len(self._fast)

    @property
    def loaded(self) -> int:
        """The number of recipients in memory. Finished ones count less: see `FINAL_PER_OPEN`."""
        return self._shares.used

    # --- Changes of the replicated queue

    def change(self, changes: Changes, now_ms: int) -> None:
        """Update the schedule with the changes of one applied batch."""
        if changes.resync:
            self.forget_all(now_ms)
        accepted = self.backlog.not_noted(changes.accepted, changes.applied_index)
        for infos in (accepted, changes.moved_here, changes.deferred, changes.released, changes.flushed):
            self.load_committed(infos, now_ms)
        for info in changes.flushed:
            for queue in self.queues_of(info):
                queue.probe_now()
                self.woken[queue] = None
        for messages in (changes.held, changes.done, changes.deleted, changes.moved_away):
            if self._touched is not None:
                self._touched.update(messages)
            for message in messages:
                self._remove(message)

    def load_committed(self, infos: Iterable[MessageInfo], now_ms: int) -> None:
        """Load messages that are committed, and may not be applied yet.

        A concurrent read does not see them. If they are dropped for that reason, `change` loads them again.
        """
        for info in infos:
            if self._touched is not None:
                self._touched.add(info.id)
            self.load(info, now_ms)

    def load(self, info: MessageInfo, now_ms: int, noted: bool = False) -> None:
        """Load a message or update its state. If it does not fit, it goes to `backlog`; `noted` means it came from
        there.
        """
        jobs = self._fast.get(info.id)
        if jobs is not None:
            if _is_as_committed(info, jobs[0]):
                for job in jobs:
                    job.accepted_ms = info.accepted_ms
                return
            self._expand(info.id)
        item = self._items.get(info.id)
        if item is None:
            if info.owner == self._node and not info.held and self.ended.get(info.id) != info.epoch:
                self._take_in(info, now_ms, noted)
            return
        before = item.info
        if _is_older(info, before):
            return
        if len(info.recipients) > 1:
            info = _sharing_recipients(info, before)
            self._weigh(item, _weight(info, info.open_recipients))
        item.info = info
        if info.epoch != before.epoch:
            self._revoke(info.id)
        if info.released_ms != before.released_ms:
            item.routing = -1  # regroup it: its jobs may lack the recipients that were kept
        if info.owner != self._node or info.held:
            self._remove(info.id)
        elif item.gone or item.unsure or info.epoch != before.epoch:
            item.gone = item.unsure = False
            self._arrange(item, now_ms)
        elif info.recipients != before.recipients:  # otherwise `load_committed` has loaded this state already
            self._follow(item, before.recipients, now_ms)

    def _take_in(self, info: MessageInfo, now_ms: int, noted: bool) -> None:
        """Add a message that is not in memory, if there is room."""
        recipients = info.open_recipients
        if not recipients:
            return
        due_ms = recipients[0].next_attempt_ms if len(recipients) == 1 else info.next_attempt_ms
        weight = _weight(info, recipients)
        stream = (sender_of(info), self._words.of(info))
        if due_ms > now_ms:
            if self._waits_elsewhere(info, weight, due_ms):
                return
        elif (self.loaded + weight) * 2 > self._loaded_max and self._overflows(info, stream, weight, now_ms, noted):
            return
        item = self._items[info.id] = Item(info, self._routing, word=stream[1])
        queue = self._queue_of(info, recipients[0])
        item.flow = (stream[0], queue.route)
        self._weigh(item, weight)
        if len(recipients) > 1:
            self._arrange(item, now_ms)
            return
        job = item.jobs[queue] = Job(item, queue, (recipients[0].ordinal,))  # nearly all messages
        queue.loaded += 1
        self._place(job, due_ms, now_ms)

    def _weigh(self, item: Item, weight: int) -> None:
        self._shares.add(item.flow, weight - item.weight)
        self.holdings.add(item.stream, weight - item.weight)
        item.weight = weight

    def _overflows(self, info: MessageInfo, stream: Stream, weight: int, now_ms: int, noted: bool) -> bool:
        """Note a due message in the backlog, and return True, if it must wait there. Memory is half full."""
        queues = self._noting_queues(info, now_ms)
        behind = not noted and all(self.backlog.has_older(queue, stream) for queue in queues)
        if not behind and not self._is_crowded(stream, weight, queues, now_ms):
            return False
        self._note(info, stream, weight, queues, now_ms)
        return True

    def _noting_queues(self, info: MessageInfo, now_ms: int) -> list[DestinationQueue]:
        """Return `NOTED_AT` destinations that could soon take a message. Failing that, return all that it has."""
        soon: dict[DestinationQueue, None] = {}
        others: dict[DestinationQueue, None] = {}
        for recipient in info.open_recipients:
            queue = self._queue_of(info, recipient)
            is_soon = recipient.next_attempt_ms <= now_ms and _is_short(queue, UNCONNECTED_READY_MAX - 1)
            (soon if is_soon else others)[queue] = None
            if len(soon) == NOTED_AT:
                return list(soon)
        return list(soon | others)

    def _note(
        self, info: MessageInfo, stream: Stream, weight: int, queues: Sequence[DestinationQueue], now_ms: int
    ) -> None:
        self.backlog.note(info, stream, weight, queues, now_ms)
        for queue in queues:
            self._request_refill(queue)

    def _arrange(self, item: Item, now_ms: int) -> None:
        """Update the item's jobs to match its info, except those that are running or being reported."""
        if item.routing != self._routing and not self._regroup(item, now_ms):
            return
        found: dict[DestinationQueue, list[int]] = {}
        for recipient in item.info.open_recipients:
            found.setdefault(self._queue_of(item.info, recipient), []).append(recipient.ordinal)
        for queue, ordinals in found.items():
            if queue not in item.jobs:
                item.jobs[queue] = Job(item, queue, tuple(ordinals))
                queue.loaded += 1
        self._place_each(item, list(item.jobs.values()), now_ms)

    def _follow(self, item: Item, before: Sequence[Recipient], now_ms: int) -> None:
        """Like `_arrange`, but only for the recipients that have changed; there may be thousands of others."""
        if item.routing != self._routing:
            self._arrange(item, now_ms)
            return
        changed = [new for new, old in zip(item.info.recipients, before, strict=True) if new is not old]
        queues = {self._queue_of(item.info, recipient): None for recipient in changed}
        self._place_each(item, [item.jobs[queue] for queue in queues if queue in item.jobs], now_ms)

    def _place_each(self, item: Item, jobs: Sequence[Job], now_ms: int) -> None:
        for job in jobs:
            if job.state in IN_PROGRESS and not _is_applied(job):
                continue
            due_ms = job.next_due_ms()
            if due_ms is None:
                self._drop_job(job)
            else:
                self._place(job, due_ms, now_ms)
        if not item.jobs:
            self._drop(item)

    def _queue_of(self, info: MessageInfo, recipient: Recipient) -> DestinationQueue:
        return self.queue_at(self.destination_of(info, recipient))

    def destination_of(self, info: MessageInfo, recipient: Recipient) -> Destination:
        """Return where a recipient's mail goes by the current routes."""
        routes = self._routes
        if routes.has_gaps and routes.must_wait(recipient.address, is_taken_over=info.accepted_by != self._node):
            return NO_ROUTE
        return routes.find(recipient.address, info.sender_for(recipient)) or NO_ROUTE

    def queue_at(self, destination: Destination) -> DestinationQueue:
        """Return the queue of a destination, which is made if there is none."""
        queue = self.queues.get(destination)
        if queue is None:
            queue = self.queues[destination] = self._make_queue(destination)
        return queue

    def _place(self, job: Job, due_ms: int, now_ms: int) -> None:
        if due_ms <= now_ms:
            if job.state is not _READY:
                self._make_ready(job)
        elif job.state is not _WAITING or job.due_ms != due_ms:
            job.state = _WAITING
            job.due_ms = due_ms
            if len(self._waiting) > WAITING_STALE_MAX + 2 * self.loaded:  # a flush leaves stale heap entries
                self._waiting = sorted([entry for entry in self._waiting if _waits(entry)])
            heapq.heappush(self._waiting, (due_ms, next(self._order), job))

    def _make_ready(self, job: Job) -> None:
        job.state = _READY
        job.queue.ready.append(job)
        self.woken[job.queue] = None

    # --- Fast jobs

    def load_fast(self, messages: list[Announced], now_ms: int) -> int:
        """Like `load_committed`, with fast jobs where possible. Return how many of the first messages are loaded.

        It stops when memory is half full, and at mail for `discard:`, which needs no job at all.
        """
        if self._routes.has_gaps:
            return 0
        goes_by_sender = self._routes.goes_by_sender
        by_domain: dict[str, DestinationQueue] = {}
        for count, origin in enumerate(messages):
            fast = origin.as_fast()
            if fast is None:
                self.load_committed((origin.info(),), now_ms)
                continue
            message, _, sender, addresses, _, _, _ = fast
            if len(addresses) > FAST_RECIPIENTS or message in self._items or message in self._fast:
                self.load_committed((origin.info(),), now_ms)
                continue
            if (self._shares.used + len(addresses)) * 2 > self._loaded_max:
                return count
            if goes_by_sender:
                by_domain.clear()
            groups = self._grouped(sender, addresses, by_domain)
            kinds = [queue.destination.transport for queue in groups]
            if _DISCARD in kinds:
                return count
            if kinds.count(_SMTP) + kinds.count(_LMTP) == len(kinds):
                self._take_in_fast(origin, fast, groups, now_ms)
            else:
                self.load_committed((origin.info(),), now_ms)
        return len(messages)

    def _grouped(
        self, sender: str, addresses: list[str], by_domain: dict[str, DestinationQueue]
    ) -> dict[DestinationQueue, list[int]]:
        """Return the ordinals of `addresses` by destination. `by_domain` caches the routes."""
        groups: dict[DestinationQueue, list[int]] = {}
        for ordinal, address in enumerate(addresses):
            at_domain = address[max(0, address.rfind("@")) :]
            queue = by_domain.get(at_domain)
            if queue is None:
                queue = by_domain[at_domain] = self.queue_at(self._routes.find(address, sender) or NO_ROUTE)
            groups.setdefault(queue, []).append(ordinal)
        return groups

    def _take_in_fast(
        self, origin: Announced, fast: FastMessage, groups: dict[DestinationQueue, list[int]], now_ms: int
    ) -> None:
        """Add a message as one fast job for each destination."""
        message, index, sender, addresses, client, offset, size_bytes = fast
        stream = (client, self._words.of_fast(origin, client, sender))
        jobs = self._fast[message] = []
        for queue, ordinals in groups.items():
            job = Job(None, queue, tuple(ordinals))
            job.id, job.epoch, job.sender, job.stream = message, index, sender, stream
            job.addresses = [addresses[ordinal] for ordinal in ordinals]
            job.offset, job.size_bytes, job.accepted_ms, job.has_ended = offset, size_bytes, now_ms, False
            job.origin, job.expand = origin, self._expand_job
            jobs.append(job)
            queue.loaded += 1
            self._make_ready(job)
        self._shares.add((client, jobs[0].queue.route), len(addresses))
        if jobs[0].queue.destination.mx:
            self.holdings.add(stream, len(addresses))
        if self._touched is not None:
            self._touched.add(message)

    def _end_fast(self, message: MessageId, jobs: list[Job]) -> None:
        """Begin `_remove` for a message with fast jobs. It is expanded unless all of them have been delivered."""
        is_delivered = True
        for job in jobs:
            job.has_ended = True
            if job.state is _COUNTED:
                self._release_fast(job)
            elif job.state is _READY or job.state is _BUSY:
                is_delivered = False
        if not is_delivered:
            self._expand(message)

    def _release_fast(self, job: Job) -> None:
        """Drop a fast job, and its message if the other jobs are gone too."""
        job.state = _GONE
        job.queue.loaded -= 1
        recipient_count = 0
        for other in self._fast[job.id]:
            if other.state is not _GONE:
                return
            recipient_count += len(other.ordinals)
        first = self._fast.pop(job.id)[0]
        self._shares.add((first.stream[0], first.queue.route), -recipient_count)
        if first.queue.destination.mx:
            self.holdings.add(first.stream, -recipient_count)

    def _expand(self, message: MessageId) -> None:
        """Turn the fast jobs of a message into the ordinary ones that they would be by now."""
        jobs = self._fast.pop(message)
        item = self._items[message] = self._item_for(jobs[0])
        item.flow, item.weight = (item.stream[0], jobs[0].queue.route), len(item.info.recipients)
        if not jobs[0].queue.destination.mx:
            self.holdings.add(item.stream, item.weight)
        for job in jobs:
            job.item = item
            if job.state is _GONE:
                continue
            item.jobs[job.queue] = job
            if job.state is _BUSY:
                job.recipients = tuple([item.info.recipients[ordinal] for ordinal in job.ordinals])
            elif job.state is not _READY:
                job.reported = dict.fromkeys(job.ordinals, 1)

    def _expand_job(self, job: Job) -> None:
        if job.state is _GONE:  # its message may have left the schedule
            job.item = self._item_for(job)
        else:
            self._expand(job.id)

    def _expand_all(self) -> None:
        for message in list(self._fast):
            self._expand(message)

    def _item_for(self, job: Job) -> Item:
        item = Item(replace(job.origin.info(), accepted_ms=job.accepted_ms), self._routing, word=job.stream[1])
        item.gone = job.has_ended
        return item

    # --- A change of routes

    def reroute(self, routes: Routes, now_ms: int) -> None:
        """Begin attempts only by `routes` from now on. Then call `regroup_some` until it returns False."""
        self._expand_all()
        self._routes = routes
        self._routing += 1
        self._to_regroup = deque(self._items.values())
        if self.backlog.noted or self._touched is not None:  # noted messages are filed under their old destinations
            self._overtaken = True
            self._needs_refill.clear()
            self.backlog.forget(now_ms)

    def regroup_some(self, now_ms: int) -> bool:
        """Move some messages to their new destinations. Return whether more remain."""
        left = REGROUP_AT_ONCE
        while self._to_regroup and left > 0:
            item = self._to_regroup.popleft()
            left -= len(item.info.recipients)
            if self._items.get(item.info.id) is item and not (item.gone or item.unsure or self._fits_routes(item)):
                self._arrange(item, now_ms)
        return bool(self._to_regroup)

    def outdated_queues(self) -> set[DestinationQueue]:
        """Return the destinations at which a running attempt keeps a message from following the current routes."""
        queues = set()
        for item in self._items.values():
            for queue, job in item.jobs.items():
                if job.state is _BUSY and not self._fits_routes(item):
                    queues.add(queue)
        return queues

    def _fits_routes(self, item: Item) -> bool:
        """True if each open recipient is in the job of its current destination."""
        if item.routing != self._routing:
            info = item.info
            queues = {ordinal: queue for queue, job in item.jobs.items() for ordinal in job.ordinals}
            if any(queues.get(each.ordinal) is not self._queue_of(info, each) for each in info.open_recipients):
                return False
            item.routing = self._routing
        return True

    def _regroup(self, item: Item, now_ms: int) -> bool:
        """Drop the jobs of an item that does not fit the routes. Return False if it must wait for one in progress."""
        if self._fits_routes(item):
            return True
        for job in list(item.jobs.values()):
            if job.state not in IN_PROGRESS or _is_applied(job):
                self._drop_job(job)
        if item.jobs:
            return False
        item.routing = self._routing
        if any(recipient.next_attempt_ms > now_ms for recipient in item.info.open_recipients):
            self._on_rerouted(item.info.id)
        return True

    # --- Time

    def next_due_ms(self, now_ms: int) -> int | None:
        """Return when the next job or search is due, or None if none is known."""
        while self._waiting and not _waits(self._waiting[0]):
            heapq.heappop(self._waiting)
        first = self._waiting[0][0] if self._waiting else None
        moments = [first] if first is not None else []
        if self._needs_refill:
            moments.append(self._refill_ms)
        if self.backlog.unseen is not None:
            moments.append(self._look_ms)
        if self.backlog.horizon is not None:
            moments.append(max(self.backlog.horizon[0], self._time_ms))
        return min([moment for moment in moments if moment > now_ms], default=first) if moments else None

    def promote_due(self, now_ms: int) -> None:
        """Make up to `PROMOTE_AT_ONCE` due jobs ready. If more remain, `next_due_ms` is in the past."""
        for _ in range(PROMOTE_AT_ONCE):
            if not self._waiting or (self._waiting[0][0] > now_ms and _waits(self._waiting[0])):
                return
            entry = heapq.heappop(self._waiting)
            if _waits(entry):
                self._make_ready(entry[2])

    # --- Attempts

    def take(self, queue: DestinationQueue, now_ms: int) -> Job | None:
        """Return the next due job with its recipients set. The caller owns it until `reported` or `put_back`."""
        ready = queue.ready
        found = None
        moves_left = REGROUP_AT_ONCE
        while ready and found is None and moves_left > 0:
            job = ready.popleft()
            if job.state is not _READY:
                continue
            if job.is_fast:
                job.state, found = _BUSY, job
                break
            job.recipients = job.due(now_ms, ATTEMPT_RECIPIENTS_MAX)
            if job.item.unsure or job.item.info.id in self.leaving:
                job.state = _IDLE  # until the message has been read again, or `end_leaving`
            elif not job.recipients:
                job.state = _IDLE
                self._arrange(job.item, now_ms)
            elif job.item.routing != self._routing and not self._fits_routes(job.item):
                moves_left -= len(job.item.info.recipients)
                self._arrange(job.item, now_ms)
                self.woken[queue] = None  # it may have jobs left when this call has given up
            else:
                job.state = _BUSY
                job.epoch = job.item.info.epoch
                if job.reported:
                    job.reported = {}
                found = job
        if self.backlog.noted:
            self._request_refill(queue)
        return found

    def put_back(self, job: Job, now_ms: int, *, first: bool = False) -> None:
        """Take back a job whose attempt has no result; with `first`, at the front of its queue."""
        if job.is_fast:
            self._expand(job.id)
        assert job.state is _BUSY
        assert not job.reported, "see `end_after_parts`"
        job.recipients = ()
        if first and job.current and self._fits_routes(job.item):
            job.state = _READY
            job.queue.ready.appendleft(job)
            return
        job.state = _IDLE
        if job.item.gone:
            self._release(job)
        else:
            self._arrange(job.item, now_ms)

    def resume(self, job: Job, now_ms: int) -> None:
        """Give back a job whose attempt has not begun. It keeps its turn."""
        if self._make_ready_again(job, now_ms):
            job.queue.ready.resume(job)

    def set_aside(self, job: Job, now_ms: int) -> None:
        """Like `resume`, for a large job that must first wait for room at its destination."""
        if self._make_ready_again(job, now_ms):
            job.queue.large.set_aside(job, job.stream)

    def _make_ready_again(self, job: Job, now_ms: int) -> bool:
        """Return True if the job is READY, and the caller must queue it. If its message has changed, it is put back."""
        if not (job.current and self._fits_routes(job.item)):
            self.put_back(job, now_ms)
            return False
        assert job.state is _BUSY
        job.recipients = ()
        job.state = _READY
        return True

    def doubt(self, job: Job) -> None:
        """Take back a job whose message was not found. It waits until the message has been read again."""
        assert job.state is _BUSY
        job.recipients = ()
        job.reported = {}
        job.state = _VOID
        self._mark_unsure(job.item)

    def _mark_unsure(self, item: Item) -> None:
        item.unsure = True
        self._revoke(item.info.id)

    def reported(self, job: Job, outcome: Reportable) -> None:
        """Record that the job's attempt has ended and `outcome` is being reported."""
        assert job.state is _BUSY
        job.state = _REPORTED
        if not job.is_fast:
            assert isinstance(outcome, Outcome)
            job.recipients = ()
            job.reported = {result.ordinal: result.attempt for result in outcome.results}
        job.outcome = outcome

    def reported_part(self, job: Job, outcome: Outcome) -> None:
        """Record that some results are being reported while the attempt goes on.

        Outcomes are applied in order, so the attempt's last one stands for all.
        """
        assert job.state is _BUSY
        job.reported |= {result.ordinal: result.attempt for result in outcome.results}
        job.outcome = outcome

    def end_after_parts(self, job: Job, now_ms: int) -> bool:
        """Take back a job that has no result beyond its parts. Return whether the message must be read again."""
        assert job.state is _BUSY
        job.recipients = ()
        if job.outcome is None:  # answered, but the message may not show it yet
            job.state = _VOID
            self._mark_unsure(job.item)
            return True
        job.state = _REPORTED
        if not job.item.gone:
            self._arrange(job.item, now_ms)  # the message may show it already
        return False

    def answered(self, job: Job | None, outcome: Reportable, counted: bool) -> bool:
        """Record the cluster's answer to a report. Return whether the message must be read again (`end_rereading`)."""
        if job is None:  # discarded at commit
            assert isinstance(outcome, Outcome)
            if self._touched is not None:
                self._touched.add(outcome.message)
            del self.ended[outcome.message]
        if job is None or job.outcome is not outcome:
            return False  # a late answer: the result was applied, and the job has been reported again
        job.outcome = None
        if job.state is not _REPORTED:
            return False
        if job.has_ended if job.is_fast else job.item.gone:
            self._release(job)
            return False
        if counted:
            job.state = _COUNTED  # `change` brings the new state
            return False
        job.state = _VOID
        self._mark_unsure(job.item)
        return True

    # --- Moves to another node

    def messages_at(self, queues: Container[DestinationQueue]) -> list[tuple[DestinationQueue, MessageInfo]]:
        """Return the messages in memory that wait for a retry at one of `queues`, each with that queue."""
        return [
            (job.queue, job.item.info) for _, _, job in self._waiting if job.queue in queues and job.state is _WAITING
        ]

    def at_rest(self, info: MessageInfo) -> MessageInfo | None:
        """Return the newest known state of a message, or None while an attempt is running or is not applied."""
        item = self._items.get(info.id)
        if item is None:
            return None if info.id in self._fast else info
        for job in item.jobs.values():
            if job.state in IN_PROGRESS:
                return None
        return None if item.unsure else item.info

    def queues_of(self, info: MessageInfo) -> list[DestinationQueue]:
        """Return the destinations of a message's open recipients."""
        return list({self._queue_of(info, recipient): None for recipient in info.open_recipients})

    def end_leaving(self, now_ms: int) -> None:
        """Let the messages in `leaving` that are still here be taken again."""
        leaving, self.leaving = self.leaving, set()
        for message in sorted(leaving):
            item = self._items.get(message)
            if item is not None and not (item.gone or item.unsure):
                self._arrange(item, now_ms)

    # --- Forgetting

    def forget_all(self, now_ms: int) -> None:
        """Drop everything, because any message may have changed. Running attempts wait for a reread before their last
        step.
        """
        self._expand_all()
        self._overtaken = True
        for item in list(self._items.values()):
            for job in list(item.jobs.values()):
                if job.state not in IN_PROGRESS:
                    self._drop_job(job)
            if item.jobs:
                self._mark_unsure(item)
            else:
                self._drop(item)
        self._waiting.clear()
        self._needs_refill.clear()
        self.backlog.forget(now_ms)

    @property
    def unsure(self) -> list[MessageId]:
        """The messages of running attempts that may have changed owner. Pass each to `end_rereading`."""
        return [message for message, item in self._items.items() if item.unsure]

    @property
    def unrecorded(self) -> list[MessageId]:
        """The messages with a running attempt, or with a result that the cluster has not accepted yet."""
        fast = [message for message, jobs in self._fast.items() if _has_unrecorded(jobs)]
        return fast + [message for message, item in self._items.items() if _has_unrecorded(item.jobs.values())]

    def _remove(self, message: MessageId) -> None:
        jobs = self._fast.get(message)
        if jobs is not None:
            self._end_fast(message, jobs)
        item = self._items.get(message)
        if item is None:
            return
        item.gone = True
        self._revoke(message)
        for job in list(item.jobs.values()):
            # A reported job stays until its report is answered. The message may return to this node before that, and
            # must not be sent again.
            if job.state not in IN_PROGRESS or job.state is _COUNTED:
                self._drop_job(job)
        if not item.jobs:
            self._drop(item)

    def _release(self, job: Job) -> None:
        """Drop a job whose item was kept only for its attempt."""
        if job.is_fast:
            self._release_fast(job)
            return
        self._drop_job(job)
        if not job.item.jobs:
            self._drop(job.item)

    def _drop(self, item: Item) -> None:
        for job in list(item.jobs.values()):
            self._drop_job(job)
        if self._items.get(item.info.id) is item:
            del self._items[item.info.id]
            self._weigh(item, 0)

    def _drop_job(self, job: Job) -> None:
        job.state = _GONE
        del job.item.jobs[job.queue]
        job.queue.loaded -= 1

    # --- Reading

    def begin_reading(self) -> None:
        """Start tracking changes: from now on they are newer than the result of the read that begins."""
        assert self._touched is None
        self._touched = set()
        self._growth = 0
        self._overtaken = False

    def end_reading(self) -> set[MessageId]:
        """Return the messages that were changed or loaded since `begin_reading`. Skip them in the read's result."""
        touched, self._touched = self._touched, None
        assert touched is not None
        return touched

    def end_rereading(self, message: MessageId, info: MessageInfo | None, now_ms: int) -> bool:
        """Apply the reread of one message that `answered` or `doubt` asked for. `info` is None if it no longer exists.

        Return False if the message changed during the read, and must be read once more.
        """
        touched = self.end_reading()
        if self._overtaken or message in touched:
            return message not in self._items
        item = self._items.get(message)
        if item is None:
            return True
        void = [job for job in item.jobs.values() if job.state is _VOID]
        for job in void:
            job.state = _IDLE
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
            if job.state is _READY and not job.reported:
                self._place(job, now_ms + NOT_FOUND_RETRY_MS, now_ms)  # it exists, but its body was not found: back off
        return True

    def wants_search(self, now_ms: int) -> bool:
        """True if there are messages to read from the queue now. `next_due_ms` says when there will be."""
        return bool(self._needs_refill and now_ms >= self._refill_ms) or bool(self._searches(now_ms))

    def begin_search(self, now_ms: int) -> Search | None:
        """Return the next search, or None if none can run now. End it with `end_search` or `give_up_search`."""
        search: Search | None = self._refill(now_ms)
        if search is None:
            searches = self._searches(now_ms)
            if not searches:
                return None
            search = searches[-1] if self._time_is_next else searches[0]  # the two kinds alternate
        self.begin_reading()
        # Clear the mark, so that messages evicted during the read set it again.
        if isinstance(search, ByTime):
            self.backlog.horizon = None
        elif isinstance(search, ById):
            self.backlog.unseen = None
        return search

    def _refill(self, now_ms: int) -> ByNumber | None:
        """Return a search for the noted messages of destinations that have few in memory, as far as there is room."""
        if not self._needs_refill or now_ms < self._refill_ms:
            return None
        self._refill_ms = now_ms + SEARCH_PAUSE_MS  # `end_search` lifts the pause if the search loads something
        self._has_cut = False
        least = max(1, self._loaded_max // 32)
        self._has_room(max(least, self._weight_in(next(iter(self._needs_refill)))), now_ms, kept=self._share)
        asked: dict[Line, list[int]] = {}
        left, asked_weight = SEARCH_MESSAGES, 0

        def room(flow: Flow) -> int:
            return max(self._loaded_max - self.loaded, self._shares.room(flow))

        def fits(flow: Flow, line: Line) -> bool:
            weight = self._weight_in(line)
            batch = 1 if self.holdings.is_light(line[1], weight) else least  # a light stream takes any room
            return room(flow) >= max(batch, asked_weight + weight)

        while left > 0 and asked_weight < REFILL_WEIGHT and (turn := self._needs_refill.pop(fits)) is not None:
            flow, line = turn
            weight = self._weight_in(line)
            numbers = self.backlog.take(
                line, min(self._refill_count(line), left, min(room(flow) - asked_weight, REFILL_WEIGHT) // weight)
            )
            left -= max(1, len(numbers))
            # Another of its destinations may have loaded a message.
            if numbers := [number for number in numbers if id_of_number(number) not in self._items]:
                asked.setdefault(line, []).extend(numbers)
                asked_weight += weight * len(numbers)
            elif line not in asked:
                self._request_line(line)
        return ByNumber(asked) if asked else None

    def _weight_in(self, line: Line) -> int:
        """Return the room that a refill needs for one message of `line`. Loading a larger one evicts more."""
        return min(self.backlog.weight(line), EVICT_AT_ONCE, max(1, self._loaded_max // 4))

    def _searches(self, now_ms: int) -> list[ByTime | ById]:
        backlog = self.backlog
        found: list[ByTime | ById] = []
        if backlog.unseen is None and backlog.horizon is None:
            return found
        roomy = self.loaded * 4 <= self._loaded_max
        if backlog.unseen is not None and backlog.noted * 2 <= NOTED_MAX and now_ms >= self._look_ms:
            found.append(ById(backlog.unseen, backlog.unseen_due_ms, SEARCH_MESSAGES))
        # Due messages are always read. Those due later are read too while there is room.
        ahead_ms = DUE_AHEAD_MS if roomy else 0
        if backlog.horizon is not None and now_ms >= self._time_ms and backlog.horizon[0] <= now_ms + ahead_ms:
            found.append(ByTime(backlog.horizon, TIME_MAX_MS if roomy else now_ms, SEARCH_MESSAGES))
        return found

    def load_found(self, search: Search, infos: Iterable[MessageInfo], now_ms: int) -> None:
        """Load a part of a search's result, except messages that have changed since, or were in an earlier part."""
        assert self._touched is not None
        before = self.loaded
        for info in infos:
            if info.id not in self._touched and not self._overtaken:
                self._touched.add(info.id)
                self.load(info, now_ms, noted=isinstance(search, ByNumber))
        self._growth += self.loaded - before

    def end_search(self, search: Search, infos: Sequence[MessageInfo], now_ms: int, took_ms: int) -> None:
        """Take the whole result of a search, and load what `load_found` has not. A short page ends the scan."""
        self.load_found(search, infos, now_ms)
        self.end_reading()
        if self._overtaken:
            return  # a resync happened meanwhile, and reads everything again
        whole = isinstance(search, ByNumber) or not is_full_page(infos, search.limit)
        if isinstance(search, ByTime):
            self._time_is_next = False
            if not whole:
                self.backlog.lower_horizon(infos[-1].next_attempt_ms, number_of(infos[-1].id) + 1)
            elif search.until_ms < TIME_MAX_MS:
                self.backlog.lower_horizon(search.until_ms + 1, 0)
                self._time_ms = now_ms + TIME_PAUSE_MS
        elif isinstance(search, ById):
            self._time_is_next = True
            if not whole:
                self.backlog.mark_unseen(number_of(infos[-1].id), search.due_by_ms)
        if isinstance(search, ById) and self._growth == 0:
            self._look_ms = now_ms + LOOK_SHARE * max(1, took_ms)
        if not isinstance(search, ByNumber):
            return
        if (self._growth > 0 and not self._has_cut) or not infos:  # or two lists would push each other out for ever
            self._refill_ms = now_ms
        for queue, _ in search.asked:
            self._request_refill(queue)

    def give_up_search(self, search: Search) -> None:
        """Undo `begin_search` after a failed read, so that the search is repeated."""
        self.end_reading()
        if self._overtaken:
            return
        if isinstance(search, ByNumber):
            for line, numbers in search.asked.items():
                self.backlog.note_first(line, numbers)
                self._request_refill(line[0])
        elif isinstance(search, ByTime):
            self.backlog.lower_horizon(search.after[0], search.after[1] + 1)
        else:
            self.backlog.mark_unseen(search.after, search.due_by_ms)

    def _request_refill(self, queue: DestinationQueue) -> None:
        """Schedule a refill for each stream that has noted messages at `queue`, and few in memory."""
        for line in self.backlog.lines(queue):
            self._request_line(line)

    def _request_line(self, line: Line) -> None:
        queue, (sender, word) = line
        if self._refill_count(line) and self.backlog.has(line):
            self._needs_refill.add((sender, queue.route), line, word)

    @property
    def _share(self) -> int:
        """A sender's quota at a destination. It keeps unresponsive destinations from filling memory for minutes."""
        return max(1, min(REFILL_MESSAGES, self._loaded_max // (2 * self.backlog.sender_count + 1)))

    def _refill_count(self, line: Line) -> int:
        """Return how many messages of `line` to load now."""
        queue, (sender, _) = line
        due = self.backlog.ready_count(line)
        if not queue.connections and queue not in self.deferring:
            if queue.ready:  # one job lets the destination wait for its turn under this word too
                return 1 if queue.ready.count(sender) and not due else 0
            return self.backlog.part_of(line, min(self._share, UNCONNECTED_READY_MAX))
        share = self.backlog.part_of(line, self._share)
        return share if 2 * due < share else 0

    # --- Eviction

    def _is_crowded(self, stream: Stream, weight: int, queues: Sequence[DestinationQueue], now_ms: int) -> bool:
        """True if there is no room for a message that is due at `queues`. Called when memory is half full."""
        if all(_has_enough_to_connect(queue, stream) for queue in queues):
            return True
        if self._has_room(weight, now_ms) or self._shares.room((stream[0], queues[0].route)) >= weight:
            return False
        return not (self.holdings.is_light(stream, weight) and self._displace(stream, weight, queues[0], now_ms))

    def _displace(self, light: Stream, weight: int, queue: DestinationQueue, now_ms: int) -> bool:
        """Evict the newest due messages of a heavy stream on the route of `queue`. Return whether `weight` is freed."""
        for item in list(itertools.islice(reversed(self._items.values()), CANDIDATES_MAX)):
            if item.flow[1] == queue.route and self.holdings.yields_to(item.stream, light) and _is_in_line(item):
                for other in self._noting_queues(item.info, now_ms):
                    self.backlog.note_first((other, item.stream), [number_of(item.info.id)], item.weight)
                    self._request_refill(other)
                weight -= item.weight
                self._evict(item)
                if weight <= 0:
                    return True
        return False

    def _has_room(self, needed: int, now_ms: int, kept: int = 0) -> bool:
        """True if `needed` recipients fit, after evictions.

        A refill gives `kept`. Then only stalled queues are cut, to that length.
        """
        if self.loaded + needed <= self._loaded_max:
            return True
        if now_ms < self._level_ms:
            return False
        enough = self._loaded_max - max(needed, EVICT_AT_ONCE)
        self._evict_waiting(enough, now_ms)
        # Pause, so that a batch of large messages does not evict all at once. A refill may yet need more for its mail.
        if self.loaded <= enough and not kept:
            self._level_ms = now_ms + SEARCH_PAUSE_MS
        if self.loaded + needed > self._loaded_max:
            self._level_out(needed, now_ms, kept)
        if self.loaded + needed > self._loaded_max:
            self._level_ms = now_ms + SEARCH_PAUSE_MS
            return not len(self)
        return True

    def _waits_elsewhere(self, info: MessageInfo, weight: int, due_ms: int) -> bool:
        """True if a message that is due later is left to a search by time. A quarter of memory is kept for due ones."""
        roomy = (self.loaded + weight) * 4 <= self._loaded_max * 3
        if roomy and self.backlog.horizon is None:
            return False
        number = number_of(info.id)
        if not self.backlog.waits_beyond(due_ms, number):
            if roomy:
                return False
            self.backlog.lower_horizon(due_ms, number)
        return True

    def _evict_waiting(self, enough: int, now_ms: int) -> None:
        """Evict the waiting messages that are due last, until `loaded` is `enough`. A search by time finds them."""
        entries = sorted([entry for entry in self._waiting if _waits(entry)])
        for _, _, job in reversed(entries[len(entries) // KEPT_SHARE :]):
            if self.loaded <= enough:
                break
            if job.state is _WAITING and all(other.state is _WAITING for other in job.item.jobs.values()):
                info = job.item.info
                number, due_ms = number_of(info.id), info.next_attempt_ms
                if due_ms > now_ms:
                    self.backlog.lower_horizon(due_ms, number)
                else:  # delayed only in memory (`NOT_FOUND_RETRY_MS`), so a search by time would miss it
                    self._note(info, job.stream, job.item.weight, self._noting_queues(info, now_ms), now_ms)
                self._evict(job.item)
        self._waiting = [entry for entry in entries if _waits(entry)]  # a sorted list is a heap

    def _evict(self, item: Item) -> None:
        self._drop(item)
        item.info = replace(item.info, recipients=())  # its stale jobs may stay in a silent server's queue for minutes

    def _level_out(self, needed: int, now_ms: int, kept: int) -> None:
        """Evict the newest messages of the longest queues, and note them in the backlog.

        The longest queues are cut to a common length. A sizeable part of memory is freed, so that this runs rarely.
        """
        giving = (q for q in self.queues.values() if not (kept and (q.connections or q in self.deferring)))
        queues = sorted(giving, key=lambda queue: len(queue.ready), reverse=True)
        to_free = max(needed, self._loaded_max // LEVEL_SHARE)
        level = kept = max(1, kept)  # a destination's only job may be all the mail of its sender
        above = 0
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
        evicted: dict[Stream, list[int]] = {}
        weight = 1
        kept: list[Job] = []
        for job in queue.ready.newest(len(queue.ready) - level):
            if job.state is not _READY:
                continue
            item = job.item
            if any(_is_under_way(other, level) for other in item.jobs.values() if other is not job):
                kept.append(job)
                continue
            evicted.setdefault(item.stream, []).append(number_of(item.info.id))
            weight = max(weight, item.weight)
            if len(item.jobs) > 1:
                others = [other for other in self._noting_queues(item.info, now_ms) if other is not queue]
                # Where it is due, `take` asks for it.
                self.backlog.note(item.info, item.stream, item.weight, others, now_ms)
            self._evict(item)
            self._has_cut = True
        queue.ready.extend(reversed(kept))
        for stream, numbers in evicted.items():
            self.backlog.note_first((queue, stream), sorted(numbers), weight)


def _weight(info: MessageInfo, open_recipients: Sequence[Recipient]) -> int:
    return len(open_recipients) + (len(info.recipients) - len(open_recipients)) // FINAL_PER_OPEN


def _sharing_recipients(info: MessageInfo, before: MessageInfo) -> MessageInfo:
    """Return `info` with the objects of `before` for its unchanged recipients.

    Each running attempt keeps the state with which it began, so a list would otherwise be in memory many times.
    """
    pairs = zip(info.recipients, before.recipients, strict=True)
    return replace(info, recipients=tuple([old if old is new or old == new else new for new, old in pairs]))


def _is_short(queue: DestinationQueue, length_max: int) -> bool:
    return len(queue.ready) <= length_max and not queue.suspended and queue.outage is None


def _is_under_way(job: Job, level: int) -> bool:
    """True if a job keeps its message in memory: it is in progress, or due in a queue that is not being cut."""
    return job.state in IN_PROGRESS or (job.state is _READY and _is_short(job.queue, level))


def _is_in_line(item: Item) -> bool:
    """True if a message has a due job, and none in progress."""
    return {job.state for job in item.jobs.values()} - {_WAITING} == {_READY}


def _has_enough_to_connect(queue: DestinationQueue, stream: Stream) -> bool:
    """True if a destination without a session needs no more due jobs. It may be waiting for the turn of its streams."""
    if queue.connections or len(queue.ready) < UNCONNECTED_READY_MAX:
        return False
    return not queue.ready.would_name(stream)


def _is_as_committed(info: MessageInfo, job: Job) -> bool:
    """True if nothing has happened to the message of a fast job since its commit."""
    attempts = [recipient.attempts for recipient in info.recipients]
    return info.epoch == job.epoch and not (info.held or job.has_ended or any(attempts))


def _has_unrecorded(jobs: Iterable[Job]) -> bool:
    return any(job.state in (_BUSY, _REPORTED) for job in jobs)


def _is_applied(job: Job) -> bool:
    """True if the job has been reported, and its message shows the result."""
    return job.state in AWAITING_APPLY and job.recorded


def _waits(entry: tuple[int, int, Job]) -> bool:
    return entry[2].state is _WAITING and entry[2].due_ms == entry[0]


def _is_older(info: MessageInfo, than: MessageInfo) -> bool:
    """True if `info` is an older state of the message than `than`. Epochs and attempt counts only grow."""
    if info.epoch != than.epoch:
        return info.epoch < than.epoch
    if len(info.recipients) == 1:
        return info.recipients[0].attempts < than.recipients[0].attempts
    pairs = zip(info.recipients, than.recipients, strict=True)
    return sum(new.attempts - old.attempts for new, old in pairs if new is not old) < 0
