"""Says what this node tries next: a cache of the replicated queue, by destination and due time. No I/O, no clock.

The queue on disk is the truth, and this node may deliver the messages that it owns there. The schedule holds some of
them in memory. A message is an `Item`, and its recipients at one destination are a `Job`, the unit of an attempt. A job
that is due stands in its destination's queue, where senders take turns. A job that is due later waits in a heap.

    the replicated queue ──change──▶ Schedule ──take──▶ a courier ──reported──▶ the cluster ──answered──▶ Schedule

The schedule never changes a message. A courier's result goes into the log, and comes back as a change of the queue like
any other. Until then the job is *in progress*. If the cluster rejects the result, for example because the message has a
new owner, the message is *stale* and is read again. So a crash loses nothing that the next owner needs.

Not all messages fit into memory. `capacity` decides whether a message is admitted, and *evicts* others to make room:
they are dropped from memory, and stay on disk. `paging` decides when a message on disk is read back. Neither calls this
module, and neither touches a job that is in progress.

Invariant: a reported job is not taken again until the replicated state shows its result, or the cluster has rejected
that result. So a slow report never causes a duplicate.

Invariant: after a change of routes, a message is regrouped only while none of its jobs is in progress, and no attempt
begins before that. So a recipient is never in an attempt at its old destination and in one at its new destination.

Invariant: no attempt begins for a message in `leaving`. So moving a message to another node causes no duplicate.

No step takes longer with more destinations, except an eviction, which runs once in hundreds of messages.
"""

from collections import deque
from collections.abc import Callable, Container, Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from smtpraft.delivery.fairness import sender_of
from smtpraft.delivery.routes import Destination, Routes
from smtpraft.delivery.schedule.backlog import Backlog, ByNumber, Search
from smtpraft.delivery.schedule.capacity import Capacity
from smtpraft.delivery.schedule.destination import DestinationQueue
from smtpraft.delivery.schedule.job import IN_PROGRESS, Item, Job, JobState
from smtpraft.delivery.schedule.memory import LoadedMessages, drop_job, weight_of
from smtpraft.delivery.schedule.paging import Paging, ReadInProgress
from smtpraft.delivery.schedule.refills import RefillRequests
from smtpraft.delivery.streams import StreamWords
from smtpraft.spool.types import (
    Changes,
    MessageId,
    MessageInfo,
    Outcome,
    Recipient,
    RecipientState,
)
from smtpraft.types import NodeId

ATTEMPT_RECIPIENTS_MAX: Final = 500
"""The results of one attempt and their notification must fit into one log entry."""
REGROUP_AT_ONCE: Final = 250
"""The recipients that one step moves to new destinations. Looking up their routes takes about a millisecond."""
NOT_FOUND_RETRY_MS: Final = 10_000
"""The retry delay of a message that is in the queue although its text was not found. It prevents a busy loop."""

# A look-up in an enum is slow.
_IDLE: Final = JobState.IDLE
_WAITING: Final = JobState.WAITING
_READY: Final = JobState.READY
_BUSY: Final = JobState.BUSY
_REPORTED: Final = JobState.REPORTED
_COMMITTED: Final = JobState.COMMITTED
_AWAITING_RELOAD: Final = JobState.AWAITING_RELOAD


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
        self._node = node
        self._revoke = revoke
        self._on_rerouted = on_rerouted
        self._words = StreamWords(is_trusted)
        self._to_regroup: deque[Item] = deque()
        self._memory = memory = LoadedMessages(node, routes, loaded_max, make_queue)
        self._items = memory.items
        self.backlog = Backlog()
        """The owned messages that are not in memory."""
        self._refills = RefillRequests(self.backlog, loaded_max)
        self._capacity = Capacity(memory, self.backlog, self._refills)
        self.read = ReadInProgress()
        self.paging = Paging(memory, self.backlog, self._refills, self._capacity, self.read)
        self.queues = memory.queues
        self.holdings = memory.holdings
        self.destination_of = memory.destination_of
        self.queue_at = memory.queue_at
        self.woken: dict[DestinationQueue, None] = {}
        """The destinations with newly due jobs. The caller empties it."""
        # The caller fills the next three.
        self.deferring = self._refills.deferring
        self.ended: dict[MessageId, int] = {}
        """The epochs of the messages that were discarded at their commit, until their report is answered."""
        self.leaving: set[MessageId] = set()
        """The messages whose move to another node may commit, until `end_leaving`."""

    def __len__(self) -> int:
        return len(self._memory)

    @property
    def loaded(self) -> int:
        """The number of recipients in memory. Finished ones count less: see `weight_of`."""
        return self._memory.threshold.used

    # --- Changes of the replicated queue

    def change(self, changes: Changes, now_ms: int) -> None:
        """Update the schedule with the changes of one applied batch."""
        if changes.resync:
            self.forget_all(now_ms)
        accepted = self.backlog.not_spilled(changes.accepted, changes.applied_index)
        for infos in (accepted, changes.moved_here, changes.deferred, changes.released, changes.flushed):
            self.load_committed(infos, now_ms)
        self.load_committed(changes.reduced, now_ms)
        for info in changes.reduced:
            self._interrupt(info)
        for info in changes.flushed:
            for queue in self.queues_of(info):
                queue.probe_now()
                self.woken[queue] = None
        for messages in (changes.held, changes.done, changes.deleted, changes.moved_away):
            if self.read.changed is not None:
                self.read.changed.update(messages)
            for message in messages:
                self._remove(message)

    def _interrupt(self, info: MessageInfo) -> None:
        """Stop the running attempts that would deliver to a deleted recipient."""
        item = self._items.get(info.id)
        deleted = {each.ordinal for each in info.recipients if each.state is RecipientState.DELETED}
        for job in () if item is None else item.jobs.values():
            if job.state is _BUSY and any(each.ordinal in deleted for each in job.recipients):
                job.is_interrupted = True
                self._revoke(info.id)

    def load_committed(self, infos: Iterable[MessageInfo], now_ms: int) -> None:
        """Load messages that are committed, and may not be applied yet.

        A concurrent read of the queue does not find them yet. If they are dropped for that reason, `change` loads them
        again.
        """
        for info in infos:
            if self.read.changed is not None:
                self.read.changed.add(info.id)
            self.load(info, now_ms)

    def load(self, info: MessageInfo, now_ms: int, *, is_refill: bool = False) -> None:
        """Load a message or update its state. If it does not fit, it stays on disk: see `Capacity.admit`."""
        item = self._items.get(info.id)
        if item is None:
            if info.owner == self._node and not info.held and self.ended.get(info.id) != info.epoch:
                self._take_in(info, now_ms, is_refill)
            return
        before = item.info
        if _is_older(info, before):
            return
        if len(info.recipients) > 1:
            info = _sharing_recipients(info, before)
            self._memory.weigh(item, weight_of(info, info.open_recipients))
        item.info = info
        if info.epoch != before.epoch:
            self._revoke(info.id)
        if info.released_ms != before.released_ms:
            item.routing = -1  # regroup it: its jobs may lack the recipients that were kept
        if info.owner != self._node or info.held:
            self._remove(info.id)
        elif item.gone or item.is_stale or info.epoch != before.epoch:
            item.gone = item.is_stale = False
            self._arrange(item, now_ms)
        elif info.recipients != before.recipients:  # otherwise `load_committed` has loaded this state already
            self._follow(item, before.recipients, now_ms)

    def _take_in(self, info: MessageInfo, now_ms: int, is_refill: bool) -> None:
        """Add a message that is not in memory, if there is room."""
        recipients = info.open_recipients
        if not recipients:
            return
        due_ms = recipients[0].next_attempt_ms if len(recipients) == 1 else info.next_attempt_ms
        weight = weight_of(info, recipients)
        stream = (sender_of(info), self._words.of(info))
        if not self._capacity.admit(info, stream, weight, due_ms, now_ms, is_refill=is_refill):
            return
        queue = self._memory.queue_of(info, recipients[0])
        item = self._items[info.id] = Item(info, stream, queue.route, self._memory.routing)
        self._memory.weigh(item, weight)
        if len(recipients) > 1:
            self._arrange(item, now_ms)
            return
        job = item.jobs[queue] = Job(item, stream, queue, (recipients[0].ordinal,))  # nearly all messages
        queue.loaded += 1
        self._place(job, due_ms, now_ms)

    def _arrange(self, item: Item, now_ms: int) -> None:
        """Update the item's jobs to match its info, except those that are running or being reported."""
        if item.routing != self._memory.routing and not self._regroup(item, now_ms):
            return
        found: dict[DestinationQueue, list[int]] = {}
        for recipient in item.info.open_recipients:
            found.setdefault(self._memory.queue_of(item.info, recipient), []).append(recipient.ordinal)
        for queue, ordinals in found.items():
            if queue not in item.jobs:
                item.jobs[queue] = Job(item, item.stream, queue, tuple(ordinals))
                queue.loaded += 1
        self._place_each(item, list(item.jobs.values()), now_ms)

    def _follow(self, item: Item, before: Sequence[Recipient], now_ms: int) -> None:
        """Like `_arrange`, but only for the recipients that have changed; there may be thousands of others."""
        if item.routing != self._memory.routing:
            self._arrange(item, now_ms)
            return
        changed = [new for new, old in zip(item.info.recipients, before, strict=True) if new is not old]
        queues = {self._memory.queue_of(item.info, recipient): None for recipient in changed}
        self._place_each(item, [item.jobs[queue] for queue in queues if queue in item.jobs], now_ms)

    def _place_each(self, item: Item, jobs: Sequence[Job], now_ms: int) -> None:
        for job in jobs:
            if job.state in IN_PROGRESS and not _is_applied(job):
                continue
            due_ms = job.next_due_ms()
            if due_ms is None:
                drop_job(job)
            else:
                self._place(job, due_ms, now_ms)
        if not item.jobs:
            self._memory.drop(item)

    def _place(self, job: Job, due_ms: int, now_ms: int) -> None:
        """Make a job ready, or let it wait until `due_ms`."""
        assert job.state not in IN_PROGRESS or _is_applied(job), "the result of its last attempt is not known"
        if due_ms <= now_ms:
            if job.state is not _READY:
                self._make_ready(job)
        elif job.state is not _WAITING or job.due_ms != due_ms:
            self._memory.waiting.add(job, due_ms, self.loaded)

    def _make_ready(self, job: Job) -> None:
        job.state = _READY
        job.queue.ready.append(job)
        self.woken[job.queue] = None

    # --- A change of routes

    def reroute(self, routes: Routes, now_ms: int) -> None:
        """Begin attempts only by `routes` from now on. Then call `regroup_some` until it returns False."""
        self._memory.routes = routes
        self._memory.routing += 1
        self._to_regroup = deque(self._items.values())
        if self.backlog.spilled_count or self.read.changed is not None:  # backlogs are filed by the old destinations
            self.paging.restart(now_ms)

    def regroup_some(self, now_ms: int) -> bool:
        """Move some messages to their new destinations. Return whether more remain."""
        left = REGROUP_AT_ONCE
        while self._to_regroup and left > 0:
            item = self._to_regroup.popleft()
            left -= len(item.info.recipients)
            if self._items.get(item.info.id) is item and not (item.gone or item.is_stale or self._fits_routes(item)):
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
        if item.routing != self._memory.routing:
            info = item.info
            queues = {ordinal: queue for queue, job in item.jobs.items() for ordinal in job.ordinals}
            if any(queues.get(each.ordinal) is not self._memory.queue_of(info, each) for each in info.open_recipients):
                return False
            item.routing = self._memory.routing
        return True

    def _regroup(self, item: Item, now_ms: int) -> bool:
        """Drop the jobs of an item that does not fit the routes. Return False while one of its jobs is in progress."""
        if self._fits_routes(item):
            return True
        for job in list(item.jobs.values()):
            if job.state not in IN_PROGRESS or _is_applied(job):
                drop_job(job)
        if item.jobs:
            return False
        item.routing = self._memory.routing
        if any(recipient.next_attempt_ms > now_ms for recipient in item.info.open_recipients):
            self._on_rerouted(item.info.id)
        return True

    # --- Time

    def has_timed_work(self) -> bool:
        """False if no job waits and no message is only on disk, so that the time does not matter."""
        return not (self._memory.waiting.is_empty() and self.backlog.is_empty())

    def next_due_ms(self, now_ms: int) -> int | None:
        """Return when the next job or search is due, or None if none is known."""
        first_ms = self._memory.waiting.first_due_ms()
        times_ms = self.paging.search_times_ms()
        if not times_ms:
            return first_ms
        if first_ms is not None:
            times_ms.append(first_ms)
        return min([each for each in times_ms if each > now_ms], default=first_ms)

    def promote_due(self, now_ms: int) -> None:
        """Make some hundred due jobs ready. If more remain, `next_due_ms` is in the past."""
        for job in self._memory.waiting.pop_due(now_ms):
            self._make_ready(job)

    # --- Attempts

    def take(self, queue: DestinationQueue, now_ms: int) -> Job | None:
        """Return the next due job with its recipients set. The caller owns it until `reported` or `put_back`."""
        ready = queue.ready
        found = None
        moves_left = REGROUP_AT_ONCE
        while moves_left > 0 and ready:
            job = ready.popleft()
            assert isinstance(job, Job)
            if job.state is not _READY:
                continue
            item = job.item
            job.recipients = job.due(now_ms, ATTEMPT_RECIPIENTS_MAX)
            if item.is_stale or item.info.id in self.leaving:
                job.state = _IDLE  # until the message has been read again, or `end_leaving`
            elif not job.recipients:
                job.state = _IDLE
                self._arrange(item, now_ms)
            elif item.routing == self._memory.routing or self._fits_routes(item):
                job.state = _BUSY
                job.epoch = item.info.epoch
                job.is_interrupted = False
                if job.reported:
                    job.reported = {}
                found = job
                break
            else:
                moves_left -= len(item.info.recipients)
                self._arrange(item, now_ms)
                self.woken[queue] = None  # it may have jobs left when this call has given up
        if self.backlog.spilled_count:
            self._refills.request_all(queue)
        return found

    def put_back(self, job: Job, now_ms: int, *, first: bool = False) -> None:
        """Take back a job whose attempt has no result; with `first`, at the front of its queue."""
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
        """Give back a job whose attempt has not begun. The job has had its turn, so it goes before the others."""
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

    def reload(self, job: Job) -> None:
        """Take back a job whose message was not found. It waits until the message has been read again."""
        assert job.state is _BUSY
        job.recipients = ()
        job.reported = {}
        job.state = _AWAITING_RELOAD
        self._mark_stale(job.item)

    def _mark_stale(self, item: Item) -> None:
        item.is_stale = True
        self._revoke(item.info.id)

    def reported(self, job: Job, outcome: Outcome) -> None:
        """Record that the job's attempt has ended and `outcome` is being reported."""
        assert job.state is _BUSY
        job.state = _REPORTED
        job.recipients = ()
        job.reported = {result.ordinal: result.attempt for result in outcome.results}
        job.outcome = outcome

    def reported_part(self, job: Job, outcome: Outcome) -> None:
        """Record that some results are being reported while the attempt goes on.

        Outcomes are applied in order. So when the attempt's last outcome is applied, all earlier outcomes are too.
        """
        assert job.state is _BUSY
        job.reported |= {result.ordinal: result.attempt for result in outcome.results}
        job.outcome = outcome

    def end_after_parts(self, job: Job, now_ms: int) -> bool:
        """Take back a job whose only results went by `reported_part`. Return True if its message must be read again."""
        assert job.state is _BUSY
        job.recipients = ()
        if job.outcome is None:  # answered, but the message may not show it yet
            job.state = _AWAITING_RELOAD
            self._mark_stale(job.item)
            return True
        job.state = _REPORTED
        if not job.item.gone:
            self._arrange(job.item, now_ms)  # the message may show it already
        return False

    def answered(self, job: Job | None, outcome: Outcome, counted: bool) -> bool:
        """Record the cluster's answer to a report. Return whether the message must be read again (`end_reload`)."""
        if job is None:  # discarded at commit
            if self.read.changed is not None:
                self.read.changed.add(outcome.message)
            del self.ended[outcome.message]
        if job is None or job.outcome is not outcome:
            return False  # a late answer: the result was applied, and the job has been reported again
        job.outcome = None
        if job.state is not _REPORTED:
            return False
        if job.item.gone:
            self._release(job)
            return False
        if counted:
            job.state = _COMMITTED  # `change` brings the new state
            return False
        job.state = _AWAITING_RELOAD
        self._mark_stale(job.item)
        return True

    # --- Moves to another node

    def messages_at(self, queues: Container[DestinationQueue]) -> list[tuple[DestinationQueue, MessageInfo]]:
        """Return the messages in memory that wait for a retry at one of `queues`, each with that queue."""
        return [(job.queue, job.item.info) for job in self._memory.waiting.in_any_order() if job.queue in queues]

    def at_rest(self, info: MessageInfo) -> MessageInfo | None:
        """Return the newest known state of a message, or None while an attempt is running or is not applied."""
        item = self._items.get(info.id)
        if item is None:
            return info
        for job in item.jobs.values():
            if job.state in IN_PROGRESS:
                return None
        return None if item.is_stale else item.info

    def queues_of(self, info: MessageInfo) -> list[DestinationQueue]:
        """Return the destinations of a message's open recipients."""
        return list({self._memory.queue_of(info, recipient): None for recipient in info.open_recipients})

    def end_leaving(self, now_ms: int) -> None:
        """Let the messages in `leaving` that are still here be taken again."""
        leaving, self.leaving = self.leaving, set()
        for message in sorted(leaving):
            item = self._items.get(message)
            if item is not None and not (item.gone or item.is_stale):
                self._arrange(item, now_ms)

    # --- Forgetting

    def forget_all(self, now_ms: int) -> None:
        """Drop everything, because any message may have changed. Running attempts cannot end until `end_reload`."""
        for item in list(self._items.values()):
            for job in list(item.jobs.values()):
                if job.state not in IN_PROGRESS:
                    drop_job(job)
            if item.jobs:
                self._mark_stale(item)
            else:
                self._memory.drop(item)
        self._memory.waiting.clear()
        self.paging.restart(now_ms)

    @property
    def stale_messages(self) -> list[MessageId]:
        """The messages of running attempts that may have changed owner. Pass each to `end_reload`."""
        return [message for message, item in self._items.items() if item.is_stale]

    @property
    def unrecorded(self) -> list[MessageId]:
        """The messages with a running attempt, or with a result that the cluster has not accepted yet."""
        return [message for message, item in self._items.items() if _has_unrecorded(item.jobs.values())]

    def _remove(self, message: MessageId) -> None:
        item = self._items.get(message)
        if item is None:
            return
        item.gone = True
        self._revoke(message)
        for job in list(item.jobs.values()):
            # A reported job stays until its report is answered. The message may return to this node before that, and
            # must not be sent again.
            if job.state not in IN_PROGRESS or job.state is _COMMITTED:
                drop_job(job)
        if not item.jobs:
            self._memory.drop(item)

    def _release(self, job: Job) -> None:
        """Drop a job whose item was kept only for its attempt."""
        drop_job(job)
        if not job.item.jobs:
            self._memory.drop(job.item)

    # --- Reads of the queue

    def load_found(self, search: Search, infos: Iterable[MessageInfo], now_ms: int) -> None:
        """Load a part of a search's result, except messages that have changed since, or were in an earlier part."""
        read = self.read
        assert read.changed is not None
        before = self.loaded
        for info in infos:
            if info.id not in read.changed and not read.is_obsolete:
                read.changed.add(info.id)
                self.load(info, now_ms, is_refill=isinstance(search, ByNumber))
        read.growth += self.loaded - before

    def end_reload(self, message: MessageId, info: MessageInfo | None, now_ms: int) -> bool:
        """Apply the read of one message that `answered` or `reload` has asked for. `info` is None if it is gone.

        Return False if the message changed during the read, and must be read once more.
        """
        changed = self.read.end()
        if self.read.is_obsolete or message in changed:
            return message not in self._items
        item = self._items.get(message)
        if item is None:
            return True
        reloaded = [job for job in item.jobs.values() if job.state is _AWAITING_RELOAD]
        for job in reloaded:
            job.state = _IDLE
        if info is None:
            self._remove(message)
            return True
        self.load(info, now_ms)
        if item.gone:
            self._remove(message)
            return True
        item.is_stale = False
        self._arrange(item, now_ms)
        for job in reloaded:
            if job.state is _READY and not job.reported:
                self._place(job, now_ms + NOT_FOUND_RETRY_MS, now_ms)  # it exists, but its body was not found: back off
        return True


def _sharing_recipients(info: MessageInfo, before: MessageInfo) -> MessageInfo:
    """Return `info` with the objects of `before` for its unchanged recipients.

    Each running attempt keeps the state with which it began. Without sharing, the recipients of a mailing list would be
    in memory many times.
    """
    pairs = zip(info.recipients, before.recipients, strict=True)
    return replace(info, recipients=tuple([old if old is new or old == new else new for new, old in pairs]))


def _has_unrecorded(jobs: Iterable[Job]) -> bool:
    return any(job.state in (_BUSY, _REPORTED) for job in jobs)


def _is_applied(job: Job) -> bool:
    """True if the job has been reported, and its message shows the result."""
    return job.state in (_REPORTED, _COMMITTED) and job.recorded


def _is_older(info: MessageInfo, than: MessageInfo) -> bool:
    """True if `info` is an older state of the message than `than`. Epochs, attempts and deletions only grow."""
    if info.epoch != than.epoch:
        return info.epoch < than.epoch
    if len(info.recipients) == 1:
        return info.recipients[0].attempts < than.recipients[0].attempts
    pairs = zip(info.recipients, than.recipients, strict=True)
    return sum(_progress(new) - _progress(old) for new, old in pairs if new is not old) < 0


def _progress(recipient: Recipient) -> int:
    return recipient.attempts + (recipient.state is RecipientState.DELETED)
