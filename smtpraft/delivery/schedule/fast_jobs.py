"""Holds new messages as *fast jobs*: one small object for each destination, and no `Item`. No I/O, no clock.

Most messages are delivered at the first attempt, within milliseconds of their commit. For such a message, decoding the
whole envelope would cost more than sending the message. If anything but a delivery happens to the message, its jobs are
*expanded*: they become ordinary jobs, with an `Item` and in the same states. So the rules about routes, failures and
leases exist only for ordinary jobs.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from smtpraft.delivery.routes import NO_ROUTE
from smtpraft.delivery.schedule.destination import DestinationQueue, Item, Job, JobState
from smtpraft.delivery.schedule.memory import LoadedMessages
from smtpraft.delivery.streams import StreamWords
from smtpraft.spool.types import Announced, FastMessage, MessageId

FAST_RECIPIENTS: Final = 20  # a message with more gets ordinary jobs

# A look-up in the enum is slow.
_READY: Final = JobState.READY
_BUSY: Final = JobState.BUSY
_COMMITTED: Final = JobState.COMMITTED
_GONE: Final = JobState.GONE


class FastJobs:
    """Adds, expands and drops the messages in `LoadedMessages.fast`."""

    def __init__(self, memory: LoadedMessages, words: StreamWords) -> None:
        self._memory = memory
        self._words = words
        self._fast = memory.fast

    def group(
        self, sender: str, addresses: list[str], by_domain: dict[str, DestinationQueue]
    ) -> dict[DestinationQueue, list[int]]:
        """Return the ordinals of `addresses` by destination. `by_domain` caches the routes."""
        groups: dict[DestinationQueue, list[int]] = {}
        for ordinal, address in enumerate(addresses):
            at_domain = address[max(0, address.rfind("@")) :]
            queue = by_domain.get(at_domain)
            if queue is None:
                queue = by_domain[at_domain] = self._memory.queue_at(
                    self._memory.routes.find(address, sender) or NO_ROUTE
                )
            groups.setdefault(queue, []).append(ordinal)
        return groups

    def add(
        self, origin: Announced, fast: FastMessage, groups: dict[DestinationQueue, list[int]], now_ms: int
    ) -> list[Job]:
        """Add a message as one fast job for each destination. The caller makes the returned jobs ready."""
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
        self._memory.threshold.add((client, jobs[0].queue.route), len(addresses))
        if jobs[0].queue.destination.mx:
            self._memory.holdings.add(stream, len(addresses))
        return jobs

    def end(self, message: MessageId, jobs: list[Job]) -> None:
        """Record that a message has left this node. Its jobs are expanded unless all of them have been delivered."""
        is_delivered = True
        for job in jobs:
            job.has_ended = True
            if job.state is _COMMITTED:
                self.release(job)
            elif job.state is _READY or job.state is _BUSY:
                is_delivered = False
        if not is_delivered:
            self.expand(message)

    def release(self, job: Job) -> None:
        """Drop a fast job, and its message if the other jobs are gone too."""
        job.state = _GONE
        job.queue.loaded -= 1
        recipient_count = 0
        for other in self._fast[job.id]:
            if other.state is not _GONE:
                return
            recipient_count += len(other.ordinals)
        first = self._fast.pop(job.id)[0]
        self._memory.threshold.add((first.stream[0], first.queue.route), -recipient_count)
        if first.queue.destination.mx:
            self._memory.holdings.add(first.stream, -recipient_count)

    def expand(self, message: MessageId) -> None:
        """Turn the fast jobs of a message into ordinary jobs in the same states."""
        jobs = self._fast.pop(message)
        item = self._memory.items[message] = self._item_for(jobs[0])
        item.sender_route, item.weight = (item.stream[0], jobs[0].queue.route), len(item.info.recipients)
        if not jobs[0].queue.destination.mx:
            self._memory.holdings.add(item.stream, item.weight)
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
            self.expand(job.id)

    def expand_all(self) -> None:
        """Call `expand` for all messages."""
        for message in list(self._fast):
            self.expand(message)

    def _item_for(self, job: Job) -> Item:
        item = Item(replace(job.origin.info(), accepted_ms=job.accepted_ms), self._memory.routing, word=job.stream[1])
        item.gone = job.has_ended
        return item
