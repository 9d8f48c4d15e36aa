"""The texts that a node has in memory for delivery. Each is held once, however many attempts use it.

Small, medium and large texts have a limit each, shared by the rule of `fairness`. So attachments do not delay even
their own sender's notes, and no text takes all the room of its route. Except for small texts, the destination counts as
a third name, so that a server that hangs does not take the whole share.

A conversion can triple a text, and the original stays beside it. So a large text counts up to three times at first,
and once when a server takes its body as it is and no server before has needed a conversion. The count never rises
again, because other texts may have the room by then. A text that is converted may delay other large texts of its sender
or its destination.

A text is read once a session is open. It is converted once for all domains, and once more in each worker. The fast path
copies small texts instead, as long as there are few connections. With `send_as`, the text is also read briefly before
connecting, to find loops, and each attempt rewrites its header.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Sequence
from typing import Final

from smtpraft.delivery.content.text import MailText
from smtpraft.delivery.destination import SMALL_BYTES, Job, JobState
from smtpraft.delivery.fairness import Flow, Shares, Turns, sender_of
from smtpraft.errors import SmtpRaftError
from smtpraft.protocols.mail.body import survey
from smtpraft.spool.types import MessageInfo

TINY_BYTES: Final = 32 * 1024  # such a text never waits: the number of couriers bounds them
MEDIUM_BYTES: Final = 10 * 1024 * 1024
TEXTS_BYTES_MAX: Final = 128 * 1024 * 1024  # for the small texts, and again for the medium ones
LARGE_TEXTS_MAX: Final = 8
CONVERTIBLE_BYTES: Final = 16 * 1024 * 1024  # a large text that may be converted counts once for each so many bytes
CONVERTIBLE_COUNT_MAX: Final = 3  # with more, one text would leave other senders no room anywhere on its route
GIVE_WAY_S: Final = 0.5
PATIENCE_S: Final = 5.0  # how long an attempt waits for room while no other sender needs its connection
KEPT_S: Final = 30.0  # how long room is kept for a job that has waited, while it gets a connection again


class GaveWay(SmtpRaftError):
    """An attempt has stopped waiting for memory, to free its courier. Its job goes to `TextMemory.wait_for_room`."""


class HeldText:
    """One message in memory, or the attempts that wait for room for it."""

    def __init__(self, key: Hashable, size_bytes: int, pool: _Pool) -> None:
        self.key = key
        self.size_bytes = size_bytes
        self.pool = pool
        self.amount = _amount_of(size_bytes)
        """How much of the pool's limit it takes."""
        self.users = 0
        self.flow: Flow | None = None
        """Whose share it counts in; None until there is room."""
        self.has_room = asyncio.Event()
        self.lock = asyncio.Lock()
        """Held by the attempt that reads or examines it for all."""
        self.content: Sequence[bytes] = ()
        self.examined: MailText | None = None
        self.surveyed: tuple[bool, bool] | None = None
        """Whether it has octets above 127, and a line that is too long."""
        self.needs_conversion = False


class _Pool:
    """The limit of one size of text."""

    def __init__(self, limit: int) -> None:
        self.shares = Shares(limit)
        self.waiting: Turns[HeldText] = Turns()
        self.set_aside: Counter[Flow] = Counter()
        """The jobs in `TextMemory.wait_for_room`, by sender and route."""


class TextMemory:
    """Reads texts as far as there is room for them. One per node."""

    def __init__(self, body: Callable[[MessageInfo], Awaitable[list[bytes]]]) -> None:
        self._body = body
        self._texts: dict[Hashable, HeldText] = {}
        self._small = _Pool(TEXTS_BYTES_MAX)
        self._medium = _Pool(TEXTS_BYTES_MAX)
        self._large = _Pool(LARGE_TEXTS_MAX)
        self._awaited: dict[Job, asyncio.Event] = {}
        self.used_bytes = 0

    async def read(self, job: Job, gives_way: Callable[[], bool]) -> HeldText:
        """Return the job's text, for the caller to `release`.

        Raises:
            GaveWay: as `take_room`.
            MessageNotFound, SpoolDamaged: as `body`.
        """
        text = await self.take_room(job, gives_way)
        try:
            async with text.lock:
                text.content = text.content or await self._body(job.item.info)
        except BaseException:
            self.release(text)
            raise
        return text

    async def take_room(self, job: Job, gives_way: Callable[[], bool]) -> HeldText:
        """Return room for the job's text, for the caller to `release`.

        A job that comes from `wait_for_room` may have lost its room to a slow greeting. It now waits first in line, and
        as long as it takes: else it could lose the room each time, and never make an attempt.

        Raises:
            GaveWay: there is no room, and `gives_way` has returned True or the job should go to `wait_for_room`.
        """
        info = job.item.info
        text = self._ask(job, info.id, info.size_bytes)
        if job in self._awaited:
            self._awaited[job].set()
        try:
            waited_s = 0.0
            while not await _is_set_within(text.has_room, GIVE_WAY_S):
                waited_s += GIVE_WAY_S
                has_lost_patience = waited_s >= PATIENCE_S and not job.has_waited_for_room
                if has_lost_patience or self.is_behind_others(job) or gives_way():
                    raise GaveWay
        except BaseException:
            self.release(text)
            raise
        return text

    def is_behind_others(self, job: Job) -> bool:
        """True if the job has no room, and jobs of its sender and route already wait for room without a courier.

        The job should then wait like them, because they need its connection once they have room.
        """
        size_bytes = job.size_bytes if job.is_fast else job.item.info.size_bytes
        pool = self._pool_for(size_bytes)
        if not pool.set_aside or size_bytes <= TINY_BYTES or job.has_waited_for_room:
            return False
        flow, text = _flow_of(job, size_bytes), self._texts.get(job.item.info.id)
        return flow[:2] in pool.set_aside and not (text and text.flow) and not pool.shares.room(flow)

    async def wait_for_room(self, job: Job, resume: Callable[[Job], None]) -> None:
        """Wait for room for a job that has no courier, then `resume` it, and keep the room until it is read."""
        queue, info = job.queue, job.item.info
        job.has_waited_for_room = False  # it joins the end of the line
        text, is_read = self._ask(job, info.id, info.size_bytes), asyncio.Event()
        set_aside, names = text.pool.set_aside, _flow_of(job, info.size_bytes)[:2]
        set_aside[names] += 1
        try:
            await text.has_room.wait()
            self._awaited[job] = is_read
            job.has_waited_for_room = True
            resume(job)
            for _ in range(round(KEPT_S / GIVE_WAY_S)):
                is_coming = job.state in (JobState.READY, JobState.BUSY) and not (queue.suspended or queue.outage)
                if not is_coming or await _is_set_within(is_read, GIVE_WAY_S):
                    break
        finally:
            set_aside[names] -= 1
            if not set_aside[names]:
                del set_aside[names]
            self._awaited.pop(job, None)
            self.release(text)

    @contextlib.asynccontextmanager
    async def room_for(self, jobs: Sequence[Job]) -> AsyncIterator[None]:
        """Hold room for texts that the caller reads and keeps unconverted. Taking it text by text would deadlock."""
        largest = max(jobs, key=lambda job: job.item.info.size_bytes)
        text = self._ask(largest, object(), sum(job.item.info.size_bytes for job in jobs))
        try:
            if text.pool is self._large:
                self._count_once(text)
            await text.has_room.wait()
            yield
        finally:
            self.release(text)

    def release(self, text: HeldText) -> None:
        """End one use of `text`. The last one frees its room."""
        text.users -= 1
        if text.users:
            return
        del self._texts[text.key]
        pool = text.pool
        if text.flow is None:
            pool.waiting.discard(text)
            return
        pool.shares.add(text.flow, -text.amount)
        self.used_bytes -= text.size_bytes
        self._admit_waiting(pool)

    async def release_spare_room(self, text: HeldText, *, takes_eight_bit: bool) -> None:
        """Give back the room for a conversion, unless the body needs one for this server or for an earlier one."""
        if text.pool is not self._large or text.size_bytes <= CONVERTIBLE_BYTES:
            return
        async with text.lock:
            text.surveyed = text.surveyed or await asyncio.to_thread(survey, text.content)
        has_eight_bit, has_long_line = text.surveyed
        if has_long_line or (has_eight_bit and not takes_eight_bit):
            text.needs_conversion = True
        if not text.needs_conversion:
            self._count_once(text)

    def _count_once(self, text: HeldText) -> None:
        if text.flow is not None:
            text.pool.shares.add(text.flow, 1 - text.amount)
        text.amount = 1
        self._admit_waiting(text.pool)

    def _admit_waiting(self, pool: _Pool) -> None:
        while (turn := pool.waiting.pop(lambda flow, _: pool.shares.room(flow))) is not None:
            self._admit(*turn)

    def _ask(self, job: Job, key: Hashable, size_bytes: int) -> HeldText:
        """Begin a use of a text. It gets room now, or waits for its turn."""
        text = self._texts.get(key)
        if text is None:
            text = self._texts[key] = HeldText(key, size_bytes, self._pool_for(size_bytes))
        text.users += 1
        flow = _flow_of(job, size_bytes)
        if text.flow is None and (not text.amount or text.pool.shares.room(flow)):  # then nobody waits in this flow
            text.pool.waiting.discard(text)
            self._admit(flow, text)
        elif text.flow is None:
            text.pool.waiting.add(flow, text, first=job.has_waited_for_room)
        return text

    def _pool_for(self, size_bytes: int) -> _Pool:
        if size_bytes <= SMALL_BYTES:
            return self._small
        return self._medium if size_bytes <= MEDIUM_BYTES else self._large

    def _admit(self, flow: Flow, text: HeldText) -> None:
        text.flow = flow
        text.pool.shares.add(flow, text.amount)
        self.used_bytes += text.size_bytes
        text.has_room.set()


def _amount_of(size_bytes: int) -> int:
    if size_bytes > MEDIUM_BYTES:
        return min(math.ceil(size_bytes / CONVERTIBLE_BYTES), CONVERTIBLE_COUNT_MAX)
    return size_bytes if size_bytes > TINY_BYTES else 0


def _flow_of(job: Job, size_bytes: int) -> Flow:
    flow = (sender_of(job.item.info), job.queue.route)
    if size_bytes <= SMALL_BYTES or len(job.item.jobs) > 1:  # the first destination may not be the one that keeps it
        return flow
    return (*flow, f"destination {job.queue.destination}")


async def _is_set_within(event: asyncio.Event, timeout_s: float) -> bool:
    if not event.is_set():
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await event.wait()
    return event.is_set()
