"""The messages that the schedule has in memory, their destinations, and what they weigh. No I/O, no policy."""

from collections.abc import Callable, Sequence
from typing import Final

from smtpraft.delivery.fairness import DynamicThreshold
from smtpraft.delivery.routes import NO_ROUTE, Destination, Routes
from smtpraft.delivery.schedule.destination import DestinationQueue
from smtpraft.delivery.schedule.job import Item, Job, JobState
from smtpraft.delivery.schedule.waiting import WaitingJobs
from smtpraft.delivery.streams import Holdings
from smtpraft.spool.types import MessageId, MessageInfo, Recipient
from smtpraft.types import NodeId

FINAL_PER_OPEN: Final = 8  # this many finished recipients take as much memory as an open one, which may have a job

_GONE: Final = JobState.GONE  # a look-up in the enum is slow


class LoadedMessages:
    """The messages in memory. `make_queue` creates the queue of a new destination.

    Invariant: `threshold.used` is the weight of all of them, and each queue's `loaded` is the number of its jobs.
    """

    def __init__(
        self, node: NodeId, routes: Routes, loaded_max: int, make_queue: Callable[[Destination], DestinationQueue]
    ) -> None:
        self._node = node
        self._make_queue = make_queue
        self.routes = routes
        self.routing = 0
        """Counts the changes of `routes`; see `Item.routing`."""
        self.loaded_max = loaded_max
        """The weight at which evictions begin.

        It is also the most that one sender may hold on one route. The limit for all mail is three times as much, so
        that other senders and routes still get their shares (`fairness`).
        """
        self.items: dict[MessageId, Item] = {}
        """In the order in which they were loaded."""
        self.queues: dict[Destination, DestinationQueue] = {}
        self.waiting = WaitingJobs()
        self.threshold = DynamicThreshold(3 * loaded_max)
        self.holdings = Holdings(self.threshold.held)

    def __len__(self) -> int:
        return len(self.items)

    @property
    def loaded(self) -> int:
        """The weight of all messages in memory."""
        return self.threshold.used

    def destination_of(self, info: MessageInfo, recipient: Recipient) -> Destination:
        """Return where a recipient's mail goes by the current routes."""
        routes = self.routes
        if routes.has_gaps and routes.must_wait(recipient.address, is_taken_over=info.accepted_by != self._node):
            return NO_ROUTE
        return routes.find(recipient.address, info.sender_for(recipient)) or NO_ROUTE

    def queue_at(self, destination: Destination) -> DestinationQueue:
        """Return the queue of a destination, which is made if there is none."""
        queue = self.queues.get(destination)
        if queue is None:
            queue = self.queues[destination] = self._make_queue(destination)
        return queue

    def queue_of(self, info: MessageInfo, recipient: Recipient) -> DestinationQueue:
        """Return the queue of a recipient's destination."""
        return self.queue_at(self.destination_of(info, recipient))

    def weigh(self, item: Item, weight: int) -> None:
        """Set the weight of `item`."""
        stream = item.stream
        self.threshold.add((stream[0], item.route, stream), weight - item.weight)
        item.weight = weight

    def drop(self, item: Item) -> None:
        """Remove a message with all its jobs."""
        if item.jobs:
            for job in list(item.jobs.values()):
                drop_job(job)
        if self.items.get(item.info.id) is item:
            del self.items[item.info.id]
            self.weigh(item, 0)


def drop_job(job: Job) -> None:
    """Remove a job from its message. The job may stay in `Ready` and in the heap of waiting jobs, which skip it."""
    job.state = _GONE
    del job.item.jobs[job.queue]
    job.queue.loaded -= 1


def weight_of(info: MessageInfo, open_recipients: Sequence[Recipient]) -> int:
    """Return the *weight* of a message: its memory, counted in open recipients of about 1 KB each."""
    return len(open_recipients) + (len(info.recipients) - len(open_recipients)) // FINAL_PER_OPEN
