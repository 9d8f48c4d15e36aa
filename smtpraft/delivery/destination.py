"""What waits for one destination, in which order it is taken, and whether the destination is worth trying. No I/O.

A message in memory is an `Item`; its recipients at one destination are a `Job`, in the `DestinationQueue` of that.
`Turns` says which destinations begin next, `MessageMemory` how many bytes of large messages may be under way.
"""

from __future__ import annotations

import asyncio
import enum
import heapq
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from smtpraft.delivery.attempt import Answer
from smtpraft.delivery.pace import Pace
from smtpraft.delivery.routes import Destination
from smtpraft.delivery.smtp.servers import Servers, ServerSet
from smtpraft.spool.types import MessageInfo, Outcome, Recipient

PROBE_S_MIN: Final = 1.0
PROBE_S_MAX: Final = 60.0
KEEP_WAITING_S: Final = 15.0  # a server's restart; longer, and its mail goes back to its schedule
STRIKES_MAX: Final = 3  # sessions in a row that broke before they achieved anything
LIMIT_RESTORE_S: Final = 60.0  # for so long we open no more connections than the server let us have
BOUNCE_EVERY: Final = 10  # of the messages taken, while there are others
REHEARSING_MAX: Final = 32  # jobs of one destination
SMALL_BYTES: Final = 256 * 1024
ALL_BYTES_MAX: Final = 64 * 1024 * 1024  # of large messages, at all destinations


class FailureEffect(enum.Enum):
    """What a failed session means for the destination."""

    STILL_UP = enum.auto()
    CROWDED = enum.auto()
    """It serves other connections of ours: it wants no more of them."""
    DOWN = enum.auto()


@dataclass(frozen=True, slots=True)
class Outage:
    """Since when, what was said last, and when the next probe may be made. Seconds, monotonic."""

    since: float
    answer: Answer
    probes: int
    retry_at: float


class DestinationQueue:
    """One destination: messages that are due, and its state. The caller says what time it is.

        up ── no session can be had ──▶ down: one probe each time the back-off is over, and nothing else
         ▲                               │
         └────── a probe succeeds ◀──────┘

    A dead destination costs one connection attempt and one message's attempt at a time, however much waits for it. What
    waits is kept a moment, for most outages are a restart; after that it goes back to its schedule, all at once.
    """

    def __init__(
        self,
        destination: Destination,
        *,
        connections_max: int,
        probe_s: float,
        jitter: Callable[[], float],
        probe_s_min: Callable[[], float] = lambda: PROBE_S_MIN,
        servers: ServerSet | None = None,
        budget: ByteBudget | None = None,
    ) -> None:
        """The pause before a probe doubles from `probe_s_min()`, asked each time, to `probe_s` seconds.

        `servers`: where its connections lead; None: to the addresses of its host. `budget`: shared with others.
        """
        self.destination = destination
        self.servers: ServerSet = servers or Servers(destination)
        """SMTP and LMTP: where its connections lead."""
        self.memory = MessageMemory(budget or ByteBudget(ALL_BYTES_MAX))
        """What its messages take their memory from."""
        self.ready = Ready()
        self.loaded = 0
        """Jobs in memory."""
        self.rehearsing = 0
        """Jobs that wait for the rehearsal of their message. At `REHEARSING_MAX`, no more are taken."""
        self.slots = 0
        """Workers running."""
        self.connections = 0
        """Sessions that got past EHLO and are open."""
        self.idle: list[Callable[[], None]] = []
        """Workers that wait with an open connection: call the last to wake it."""
        self.outage: Outage | None = None
        self.suspended = False
        """An operator has stopped it: nothing is begun."""
        self.blocked = False
        """It waits for a connection at its site."""
        self.messages_per_connection = 0
        """0: as `delivery.messages_per_connection` says."""
        self.pace: Pace | None = None
        self.strikes = 0
        self._connections_max = connections_max
        self._crowded_at = 0
        self._crowded_until = 0.0
        self._probe_s = min(max(probe_s, PROBE_S_MIN), PROBE_S_MAX)
        self._probe_s_min = probe_s_min
        self._jitter = jitter

    @property
    def is_idle(self) -> bool:
        """True if it has no messages in memory, no workers and no connections."""
        return not self.loaded and not self.slots and not self.connections

    def is_down(self, now: float) -> bool:
        """True if it is not to be tried yet."""
        return self.outage is not None and now < self.outage.retry_at

    def slots_allowed(self, now: float) -> int:
        """Return how many workers may run now.

        While nobody is connected only one tries, so a dead host is not asked eight times for what one can find out.
        """
        if self.blocked:
            return 0
        if self.outage is not None:
            return 1 if now >= self.outage.retry_at else 0
        if not self.connections:
            return 1
        limit = self._crowded_at if now < self._crowded_until else self._connections_max
        return limit if self.pace is None else min(limit, self.pace.connections)

    def connected(self) -> None:
        """A session is there."""
        self.connections += 1

    def disconnected(self) -> None:
        """A session is over."""
        self.connections -= 1

    def session_failed(self, answer: Answer, now: float) -> FailureEffect:
        """No session could be had."""
        if self.connections > 0:
            self._crowded_at = self.connections
            self._crowded_until = now + LIMIT_RESTORE_S
            return FailureEffect.CROWDED
        self._go_down(answer, now)
        return FailureEffect.DOWN

    def session_broke(self, answer: Answer, now: float) -> FailureEffect:
        """A session ended in the middle of a message. That may be the message; three in a row are the destination."""
        self.strikes += 1
        if self.strikes < STRIKES_MAX:
            return FailureEffect.STILL_UP
        self._go_down(answer, now)
        return FailureEffect.DOWN

    def succeeded(self) -> bool:
        """A transaction came to a regular end, whatever it was. Return whether that ends an outage."""
        self.strikes = 0
        ended = self.outage is not None
        self.outage = None
        return ended

    def hurry(self) -> None:
        """An operator wants it tried now."""
        if self.outage is not None:
            self.outage = Outage(self.outage.since, self.outage.answer, 0, 0.0)

    def gives_up(self, now: float) -> bool:
        """True if the destination has been down so long that its mail should be deferred."""
        return self.outage is not None and now - self.outage.since >= KEEP_WAITING_S

    def _go_down(self, answer: Answer, now: float) -> None:
        since, probes = (self.outage.since, self.outage.probes) if self.outage is not None else (now, 0)
        pause = min(self._probe_s, self._probe_s_min() * 2.0 ** min(probes, 10)) * self._jitter()
        self.outage = Outage(since, answer, probes + 1, now + pause)
        self.strikes = STRIKES_MAX - 1  # the next failure counts at once


class Ready:
    """What is due at one destination, in the order in which it is taken: senders take turns.

        anna     1 ──▶ 4 ──▶ 5
        shop     2 ──▶ 3 ──▶ 6 … 40,000        taken: 1 2 4 3 5 6 …
        bounces  7                             after those, but for one in ten

    So a newsletter does not hold up a new password. A sender is a user who logged in, else a client's address. Messages
    of one sender keep their order. Nothing here depends on how many senders there are.

    It may hold jobs that have left since, which `Schedule.take` skips.
    """

    __slots__ = ("_bounces", "_count", "_resumed", "_senders", "_taken")

    def __init__(self) -> None:
        self._senders: dict[str, deque[Job]] = {}
        """By sender, whose turn is next first; none is empty."""
        self._bounces: deque[Job] = deque()
        self._resumed: deque[Job] = deque()
        self._count = 0
        self._taken = 0

    def __len__(self) -> int:
        return self._count

    def has(self, info: MessageInfo) -> bool:
        """Return whether a message of the same sender is due here."""
        return (info.auth or info.client_host) in self._senders

    def append(self, job: Job) -> None:
        """Put a job behind those of its sender."""
        self._count += 1
        info = job.item.info
        if info.is_bounce:
            self._bounces.append(job)
            return
        sender = info.auth or info.client_host
        if (jobs := self._senders.get(sender)) is None:
            self._senders[sender] = deque((job,))
        else:
            jobs.append(job)

    def extend(self, jobs: Iterable[Job]) -> None:
        """Put each of `jobs` behind those of its sender."""
        for job in jobs:
            self.append(job)

    def appendleft(self, job: Job) -> None:
        """Put a job before all others."""
        self._count += 1
        info = job.item.info
        if info.is_bounce:
            self._bounces.appendleft(job)
            return
        sender = info.auth or info.client_host
        jobs = self._senders.pop(sender, None)
        if jobs is None:
            jobs = deque()
        jobs.appendleft(job)
        self._senders = {sender: jobs, **self._senders}

    def resume(self, job: Job) -> None:
        """Put back a job that has had its turn. Such jobs are taken first, in the order of these calls."""
        self._count += 1
        self._resumed.append(job)

    def popleft(self) -> Job:
        """Remove and return the job whose turn it is."""
        self._count -= 1
        if self._resumed:
            return self._resumed.popleft()
        self._taken += 1
        senders = self._senders
        if self._bounces and (not senders or self._taken % BOUNCE_EVERY == 0):
            return self._bounces.popleft()
        sender = next(iter(senders))
        jobs = senders[sender]
        job = jobs.popleft()
        if not jobs:
            del senders[sender]
        elif len(senders) > 1:
            del senders[sender]
            senders[sender] = jobs  # its next turn comes after the others'
        return job

    def newest(self, count: int) -> list[Job]:
        """Remove `count` jobs, those behind most others of the same sender first; return them."""
        groups = (self._bounces, *self._senders.values(), self._resumed)
        longest = [(-len(jobs), place, jobs) for place, jobs in enumerate(groups)]
        heapq.heapify(longest)
        taken: list[Job] = []
        while len(taken) < count:
            _, place, jobs = longest[0]
            taken.append(jobs.pop())
            heapq.heapreplace(longest, (-len(jobs), place, jobs))
        self._count -= count
        self._senders = {sender: jobs for sender, jobs in self._senders.items() if jobs}
        return taken


class JobState(enum.Enum):
    """Where a job stands; `Schedule` moves it on.

    WAITING ──due──▶ READY ──take──▶ BUSY ──reported──▶ REPORTED ──shown──▶ WAITING, READY or GONE
                       ▲              │                    ├─ counted ───▶ COUNTED ──shown──▶ the same
                       └── put_back ──┘                    └─ not counted ▶ VOID ──reread──▶ the same
    """

    IDLE = enum.auto()
    """In nobody's hands for a moment; `Schedule` gives it its place."""
    WAITING = enum.auto()
    READY = enum.auto()
    BUSY = enum.auto()
    REPORTED = enum.auto()
    COUNTED = enum.auto()
    """Reported, and the cluster has taken it; the message does not show it yet."""
    VOID = enum.auto()
    GONE = enum.auto()


class Item:
    """A message in memory."""

    __slots__ = ("gone", "info", "jobs", "rehearsed", "unsure")

    def __init__(self, info: MessageInfo) -> None:
        self.info = info
        self.jobs: dict[DestinationQueue, Job] = {}
        self.gone = False
        """Not ours to deliver any more; kept only for the attempts that still run."""
        self.unsure = False
        """It may have changed hands, and we have not read it again yet."""
        self.rehearsed = False
        """True if it has passed a rehearsal in the sandbox."""


class Job:
    """The recipients of one message at one destination: worked on by one attempt at a time."""

    __slots__ = ("due_ms", "epoch", "item", "ordinals", "outcome", "queue", "recipients", "reported", "state")

    def __init__(self, item: Item, queue: DestinationQueue, ordinals: tuple[int, ...]) -> None:
        self.item = item
        self.queue = queue
        self.ordinals = ordinals
        """Which of the message's recipients, in order; some may be final by now."""
        self.state = JobState.IDLE
        self.due_ms = 0
        self.epoch = 0
        self.recipients: tuple[Recipient, ...] = ()
        """While BUSY: whom the attempt is for."""
        self.reported: dict[int, int] = {}
        """While REPORTED: the attempt that was reported, by ordinal."""
        self.outcome: Outcome | None = None
        """What was reported last and is not answered. The message may show it, and be tried again, before that."""

    @property
    def current(self) -> bool:
        """True if the running attempt may go on: its message is known to be ours, in the epoch it began in."""
        item = self.item
        return not item.gone and not item.unsure and item.info.epoch == self.epoch

    @property
    def recorded(self) -> bool:
        """True if the message shows the reported results, or later ones."""
        recipients = self.item.info.recipients
        return all(
            recipients[ordinal].state.final or recipients[ordinal].attempts >= attempt
            for ordinal, attempt in self.reported.items()
        )

    def due(self, now_ms: int, count_max: int) -> tuple[Recipient, ...]:
        """Return whom an attempt is for now, no more than `count_max`."""
        recipients = self.item.info.recipients
        if len(self.ordinals) == 1:  # nearly all messages
            recipient = recipients[self.ordinals[0]]
            return (recipient,) if not recipient.state.final and recipient.next_attempt_ms <= now_ms else ()
        found: list[Recipient] = []
        for ordinal in self.ordinals:
            recipient = recipients[ordinal]
            if not recipient.state.final and recipient.next_attempt_ms <= now_ms:
                found.append(recipient)
                if len(found) == count_max:
                    break
        return tuple(found)

    def next_due_ms(self) -> int | None:
        """Return when the first of its open recipients is due, by the message as it is now; None: none is open."""
        recipients = self.item.info.recipients
        if len(self.ordinals) == 1:
            recipient = recipients[self.ordinals[0]]
            return None if recipient.state.final else recipient.next_attempt_ms
        return min(
            (recipients[o].next_attempt_ms for o in self.ordinals if not recipients[o].state.final),
            default=None,
        )


class ByteBudget:
    """`limit` bytes for whoever comes first. What is larger than all of it gets it all, alone."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._waiters: deque[tuple[int, asyncio.Future[None]]] = deque()
        self.used = 0

    async def acquire(self, size_bytes: int) -> None:
        """Wait for room and take it; give it back with `release`."""
        if not self._waiters and self._fits(size_bytes):
            self.used += size_bytes
            return
        granted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        entry = (size_bytes, granted)
        self._waiters.append(entry)
        try:
            await granted
        except asyncio.CancelledError:
            if entry in self._waiters:
                self._waiters.remove(entry)
                self._grant()
            else:
                self.release(size_bytes)
            raise

    def release(self, size_bytes: int) -> None:
        """Give back what `acquire` took."""
        self.used -= size_bytes
        self._grant()

    def _grant(self) -> None:
        while self._waiters and self._fits(self._waiters[0][0]):
            size_bytes, granted = self._waiters.popleft()
            if not granted.cancelled():
                self.used += size_bytes
                granted.set_result(None)

    def _fits(self, size_bytes: int) -> bool:
        return self.used == 0 or self.used + size_bytes <= self._limit


class MessageMemory:
    """One destination's part of the bytes of messages under way.

    Small messages do not wait: the number of workers bounds them. Large ones share a budget of which one destination
    gets half at most, so that a destination which hangs in the middle of large messages leaves the others theirs.
    """

    def __init__(self, shared: ByteBudget) -> None:
        self._shared = shared
        self._own = ByteBudget(ALL_BYTES_MAX // 2)

    async def acquire(self, size_bytes: int) -> None:
        """Wait until messages of `size_bytes` in all may be read into memory; give it back with `release`."""
        if size_bytes <= SMALL_BYTES:
            return
        await self._own.acquire(size_bytes)
        try:
            await self._shared.acquire(size_bytes)
        except BaseException:
            self._own.release(size_bytes)
            raise

    def release(self, size_bytes: int) -> None:
        """Give back what `acquire` took."""
        if size_bytes > SMALL_BYTES:
            self._shared.release(size_bytes)
            self._own.release(size_bytes)
