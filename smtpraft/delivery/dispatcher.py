"""Starts and wakes the couriers of destinations that have mail due, as far as the limits allow.

No attempt begins without the node lease, contact with a majority, and room for one more uncommitted result; nor
while a result is overdue (`Outbox`).

A thousand destinations may become due at once. Each connection takes up to a millisecond of the event loop, so starts
are spread out to leave time for heartbeats and SMTP sessions. Starts and couriers are shared by the rule of `fairness`.
If a sender's share of the couriers is used up, a light stream of that sender displaces a heavy stream's courier that is
still connecting (`streams`).
"""

import asyncio
import itertools
import logging
from collections import Counter
from collections.abc import Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final

from smtpraft.delivery.couriers.concurrency import ConnectionGrowth
from smtpraft.delivery.couriers.http import HttpCourier
from smtpraft.delivery.couriers.local import MAILDIR_THREADS, DiscardCourier, MaildirCourier, UnroutedCourier
from smtpraft.delivery.couriers.network import Network
from smtpraft.delivery.couriers.smtp import SmtpCourier
from smtpraft.delivery.couriers.work_source import WorkSource
from smtpraft.delivery.fairness import FairQueue, SenderRoute
from smtpraft.delivery.interfaces import LeaseHolder
from smtpraft.delivery.maildir import MaildirWriter
from smtpraft.delivery.outcomes import UNREPORTED_MAX
from smtpraft.delivery.reporter import Reporter
from smtpraft.delivery.routes import RouteKind
from smtpraft.delivery.schedule.destination import AWAITING_TRIAL_MAX, DestinationQueue
from smtpraft.delivery.smtp.connection import Timeouts
from smtpraft.delivery.streams import CANDIDATES_MAX, Holdings, Stream
from smtpraft.runtime.tasks import Tasks

log = logging.getLogger("smtpraft.delivery.delivery")

LEASE_MARGIN_S: Final = 0.1  # no attempt begins this close to the end of the lease
LEASE_POLL_S: Final = 0.05
COURIERS_MAX: Final = 4000
"""Concurrent couriers for all destinations. An unresponsive destination ties one up, with a connection, for minutes."""
CLOSED_AT_ONCE: Final = 80
CLOSE_IDLE_S: Final = 0.1  # while destinations lack couriers, idle connections to domains are closed this often
BEGUN_AT_ONCE: Final = 8  # couriers started per `BEGIN_PAUSE_S`
BEGIN_PAUSE_S: Final = 0.01
LATE_S: Final = 0.015
BEGUN_WHEN_LATE: Final = 2
"""In place of `BEGUN_AT_ONCE`, if the pause has ended `LATE_S` late. More sessions would then only lengthen each pass
of the loop, and a delivery takes dozens of passes.
"""
WORKING: Final = "working destinations"
"""An extra route name, under which a destination that has accepted mail may start its first courier.

So a sender whose share is used up by silent domains can still reach the domains that work.
"""
DISPLACING_MAX: Final = 16
"""The limit on one sender's running couriers that have displaced another courier.

Each displacement has cost a server a connection that carried no mail.
"""
HUNG_S: Final = 5.0  # how long a silent server may keep mail from its new route

type CourierTask = asyncio.Task[None]


class Dispatcher:
    """Owns a node's courier tasks, and decides when an attempt may begin."""

    def __init__(
        self,
        source: WorkSource,
        node: LeaseHolder,
        reporter: Reporter,
        tasks: Tasks,
        holdings: Holdings,
        network: Network | None = None,
    ) -> None:
        self._smtp_courier = SmtpCourier if network is None else network.smtp_courier
        self._source = source
        self._node = node
        self._reporter = reporter
        self._outbox = reporter.outbox
        self._tasks = tasks
        self._maildir = MaildirWriter(node.node_id)
        self._threads: ThreadPoolExecutor | None = None
        self._waiting: FairQueue[DestinationQueue] = FairQueue()
        self._crowded_out: FairQueue[DestinationQueue] = FairQueue()
        """The destinations that have had their turn, and found their share of the couriers used up."""
        self._has_freed = False  # a courier has ended since `_crowded_out` was last looked at
        self._starts_left = BEGUN_AT_ONCE
        self._starts_until = 0.0
        self._start_timer: asyncio.TimerHandle | None = None
        self._idle_timer: asyncio.TimerHandle | None = None
        self._paced: dict[DestinationQueue, asyncio.TimerHandle] = {}
        self._lease_timer: asyncio.TimerHandle | None = None
        self._growth = ConnectionGrowth(self.kick)
        self._sessions: dict[SmtpCourier, DestinationQueue] = {}
        self._holdings = holdings
        self._displacing: Counter[str] = Counter()
        """For each sender, its running couriers that have displaced another."""
        self._displaceable: dict[SmtpCourier, tuple[Stream, CourierTask]] = {}
        """The couriers of domains that had mail of only one stream when they started, the newest last."""
        self.couriers: set[CourierTask] = set()
        self.gate: Callable[[], bool] | None = None
        """See `Delivery.use_gate`."""

    def start(self) -> None:
        """Prepare to run couriers on the running loop."""
        self._loop = asyncio.get_running_loop()
        self._threads = ThreadPoolExecutor(MAILDIR_THREADS, thread_name_prefix="maildir")

    def stop(self) -> None:
        """Cancel the timers that would start couriers."""
        for timer in (self._lease_timer, self._start_timer, self._idle_timer, *self._paced.values()):
            if timer is not None:
                timer.cancel()
        self._growth.close()
        self._waiting.clear()
        self._crowded_out.clear()

    def hang_up(self) -> None:
        """Drop all connections to servers; see `SmtpCourier.hang_up`."""
        for session in list(self._sessions):
            session.hang_up()

    def cut(self, queue: DestinationQueue, silent_s: float) -> None:
        """Drop a destination's connections that have been silent for `silent_s`, and have sent no final dot."""
        for session in list(self._sessions):
            session.cut(queue, silent_s)

    async def end_hung_sessions(self, outdated: Callable[[], Collection[DestinationQueue]]) -> None:
        """After a change of routes, retire the present couriers of the destinations that stay in `outdated`.

        A session that has sent a final dot still waits for the reply: the server may have the message.
        """
        sessions = list(self._sessions)
        while sessions:
            await asyncio.sleep(HUNG_S)
            queues = outdated()
            sessions = [session for session in sessions if self._sessions.get(session) in queues]
            for session in sessions:
                session.retire(HUNG_S)

    async def wait_couriers(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` until the couriers have ended."""
        if self.couriers:
            await asyncio.wait(self.couriers, timeout=timeout_s)

    def close(self) -> None:
        """Release the Maildir threads. Call it after the couriers have ended."""
        if self._threads is not None:
            self._threads.shutdown(wait=False)

    def kick(self, queue: DestinationQueue) -> None:
        """Start or wake couriers for `queue` when its turn comes, if it has jobs due."""
        if queue.ready and not self._source.draining and not queue.suspended:
            self.ask(queue)

    def ask(self, queue: DestinationQueue) -> None:
        """Let `queue` wait for its turn, which may be now."""
        now = self._loop.time()
        if not self._waiting and not self._has_freed and self._has_starts(now) and self.may_begin_any():
            self._begin(queue, now)  # nearly always
            return
        for sender, word in queue.ready.streams():
            self._waiting.add((sender, queue.route), queue, word, first=queue.couriers.has_reserved_slot)
        self.go_on()

    def go_on(self) -> None:
        """Give the waiting destinations their turns. Call it whenever attempts may have become possible again."""
        while self._start_timer is None and (self._waiting or self._has_freed) and self.may_begin_any():
            now = self._loop.time()
            if not self._has_starts(now):
                self._start_timer = self._loop.call_at(self._starts_until, self._on_start_timer)
                return
            if self._has_freed:
                turn = self._crowded_out.pop(lambda sender_route, queue: queue.all_couriers.room(sender_route))
                self._has_freed = turn is not None
                if turn is not None:
                    sender_route, _, queue = turn
                    self._begin(queue, now, sender_route)
            if (turn := self._waiting.pop()) is not None:
                sender_route, _, queue = turn
                self._begin(queue, now, sender_route)

    def _has_starts(self, now: float) -> bool:
        """True if a courier may start before the next pause."""
        if now >= self._starts_until:
            self._starts_left, self._starts_until = BEGUN_AT_ONCE, now + BEGIN_PAUSE_S
        return self._starts_left > 0

    def may_begin_any(self) -> bool:
        """True if an attempt may begin now. If not, `go_on` is called when that changes."""
        if self._room_for_results() <= 0 or (self.gate is not None and not self.gate()):
            return False
        if not (self._node.lease_valid(LEASE_MARGIN_S) and self._node.in_contact()) or self._outbox.is_overdue():
            if self._lease_timer is None:
                self._lease_timer = self._loop.call_later(LEASE_POLL_S, self._on_lease_timer)
            return False
        return True

    def attempts_allowed(self) -> int:
        """Return how many attempts may begin now."""
        return self._room_for_results() if self.may_begin_any() else 0

    def _room_for_results(self) -> int:
        """Return how many more results may be uncommitted."""
        return UNREPORTED_MAX - self._outbox.unreported - self._source.taken_ahead - self._reporter.notices_weight

    def is_too_early(self, queue: DestinationQueue, now: float) -> bool:
        """True if the rate limit of `queue` forbids an attempt now. A timer then wakes the queue at the right time."""
        start_at = queue.reserve_start(now)
        if start_at <= now:
            return False
        if queue not in self._paced:
            self._paced[queue] = self._loop.call_at(start_at + 0.001, self._on_paced, queue)
        return True

    def end_pauses(self) -> None:
        """Wake the destinations that wait for their rate limit, because the limits have changed."""
        paced, self._paced = self._paced, {}
        for queue, timer in paced.items():
            timer.cancel()
            self.kick(queue)

    def _begin(self, queue: DestinationQueue, now: float, sender_route: SenderRoute | None = None) -> None:
        """Start or wake the couriers that `queue` needs. If the queue has waited, `sender_route` got the turn."""
        due = len(queue.ready)
        if self._source.draining or queue.suspended or not due or queue.is_down(now):
            return
        if queue.awaiting_trial >= AWAITING_TRIAL_MAX or (queue.pace is not None and self.is_too_early(queue, now)):
            return
        queue.couriers.closes_idle = False
        while queue.couriers.idle:
            queue.couriers.idle.pop()()  # wake the most recently used one, so that the others can time out
            due -= 1
            if not due:
                return
        if queue.couriers.blocked is not None:
            queue.couriers.blocked()
        due = self._growth.couriers_wanted(queue, due)
        while due and queue.couriers.running < queue.slots_allowed(now):
            streams = queue.ready.streams()
            sender_routes: list[SenderRoute] = [sender_route] if sender_route else []
            sender_routes += [(sender, queue.route) for sender, _ in streams]
            if queue.transactions and queue.outage is None and not queue.couriers.running:
                sender_routes.append((sender_routes[0][0], WORKING))
            sender_route_with_room = next(filter(queue.all_couriers.room, sender_routes), None)
            if sender_route_with_room is not None:
                self._start_courier(queue, sender_route_with_room)
            elif queue.couriers.running or not self._start_by_displacing(queue, streams):
                self._crowd_out(queue, sender_routes, streams)
                return
            due -= 1

    def _start_by_displacing(self, queue: DestinationQueue, streams: list[Stream]) -> bool:
        """Start a courier for a light stream, in place of a heavy stream's courier. Return whether that worked."""
        if not queue.destination.mx:
            return False
        for light in filter(self._holdings.is_light, streams):
            sender = light[0]
            if self._displacing[sender] < DISPLACING_MAX and (displaced := self._displace_for(light)) is not None:
                self._displacing[sender] += 1
                task = self._start_courier(queue, (sender, queue.route), displaced)
                task.add_done_callback(partial(self._on_displacing_done, sender))
                return True
        return False

    def _displace_for(self, light: Stream) -> CourierTask | None:
        """End and return the newest courier that is still connecting, and whose only stream yields to `light`."""
        for session, (holder, task) in itertools.islice(reversed(self._displaceable.items()), CANDIDATES_MAX):
            if self._holdings.yields_to(holder, light):
                has_others = any(stream != holder for stream in self._sessions[session].ready.streams())
                if not has_others and session.displace():
                    return task
        return None

    def _start_courier(
        self, queue: DestinationQueue, sender_route: SenderRoute, displaced: CourierTask | None = None
    ) -> CourierTask:
        """Start a courier. It counts against `sender_route` until it ends, even if it sends other senders' mail."""
        queue.couriers.running += 1
        queue.couriers.has_reserved_slot = False
        queue.all_couriers.add(sender_route, 1)
        self._starts_left -= 1
        task = self._tasks.start(self._run_courier(queue, displaced), f"delivery {queue.destination}")
        self.couriers.add(task)
        task.add_done_callback(partial(self._on_courier_done, queue, sender_route))
        return task

    def _crowd_out(self, queue: DestinationQueue, sender_routes: list[SenderRoute], streams: list[Stream]) -> None:
        for sender_route in dict.fromkeys(sender_routes):
            for sender, word in streams:
                if sender == sender_route[0]:
                    self._crowded_out.add(sender_route, queue, word, first=queue.couriers.has_reserved_slot)
        if self._idle_timer is None:
            self._idle_timer = self._loop.call_later(CLOSE_IDLE_S, self._close_idle)

    def _close_idle(self) -> None:
        self._idle_timer = None
        if not self._crowded_out:
            return
        self._idle_timer = self._loop.call_later(CLOSE_IDLE_S, self._close_idle)
        idle = (
            queue
            for queue in self._sessions.values()
            if queue.couriers.idle and queue.destination.mx and not queue.ready
        )
        for queue in itertools.islice(idle, min(len(self._crowded_out), CLOSED_AT_ONCE)):
            queue.couriers.closes_idle = True
            queue.couriers.idle.pop()()

    async def _run_courier(self, queue: DestinationQueue, displaced: CourierTask | None) -> None:
        transport = queue.destination.transport
        try:
            if displaced is not None:
                await asyncio.wait([displaced])  # so that their connections are never open together
            if transport is RouteKind.MAILDIR:
                assert self._threads is not None
                await MaildirCourier(self._source, queue, self._maildir, self._threads).run()
            elif transport is RouteKind.DISCARD:
                await DiscardCourier(self._source, queue).run()
            elif transport is RouteKind.NONE:
                await UnroutedCourier(self._source, queue).run()
            else:
                settings = self._source.settings
                timeouts = Timeouts(settings.connect_timeout_s, settings.command_timeout_s)
                make_courier = HttpCourier if transport is RouteKind.HTTP else self._smtp_courier
                session = make_courier(self._source, queue, timeouts)
                self._sessions[session] = queue
                if queue.destination.mx and len(streams := queue.ready.streams()) == 1:
                    task = asyncio.current_task()
                    assert task is not None
                    self._displaceable[session] = (streams[0], task)
                try:
                    await session.run()
                finally:
                    del self._sessions[session]
                    self._displaceable.pop(session, None)
        finally:
            queue.couriers.running -= 1
        self.kick(queue)  # a job may have become due while this courier was exiting

    def _on_courier_done(self, queue: DestinationQueue, sender_route: SenderRoute, task: CourierTask) -> None:
        self.couriers.discard(task)
        queue.all_couriers.add(sender_route, -1)
        if self._crowded_out:
            self._has_freed = True
            self.go_on()

    def _on_displacing_done(self, sender: str, task: CourierTask) -> None:
        self._displacing[sender] -= 1
        if not self._displacing[sender]:
            del self._displacing[sender]

    def _on_paced(self, queue: DestinationQueue) -> None:
        del self._paced[queue]
        self.kick(queue)

    def _on_lease_timer(self) -> None:
        self._lease_timer = None
        self.go_on()

    def _on_start_timer(self) -> None:
        self._start_timer = None
        now = self._loop.time()
        if now >= self._starts_until + LATE_S:
            self._starts_left, self._starts_until = BEGUN_WHEN_LATE, now + BEGIN_PAUSE_S
        self.go_on()
