"""The texts that a node has in memory for delivery. Each is held once, however many attempts use it.

Small, medium and large texts have a limit each, shared by the rule of `fairness`. So attachments do not delay even
their own sender's notes, and no text is large enough to take what the rule leaves for others. Except for small texts,
a sender's mail for one destination has a third name, so that a server that hangs does not take the whole share.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Sequence
from typing import Final

from smtpraft.delivery.content.text import MailText
from smtpraft.delivery.destination import SMALL_BYTES, Job
from smtpraft.delivery.fairness import Flow, Shares, Turns, sender_of
from smtpraft.errors import SmtpRaftError
from smtpraft.spool.types import MessageInfo

MEDIUM_BYTES: Final = 10 * 1024 * 1024
TEXTS_BYTES_MAX: Final = 128 * 1024 * 1024  # for the small texts, and again for the medium ones
LARGE_TEXTS_MAX: Final = 6
GIVE_WAY_S: Final = 0.5


class GaveWay(SmtpRaftError):
    """An attempt has stopped waiting for memory, because its connection is needed for other mail."""


class HeldText:
    """One message in memory, or the attempts that wait for room for it."""

    def __init__(self, key: Hashable, size_bytes: int, pool: _Pool) -> None:
        self.key = key
        self.size_bytes = size_bytes
        self.pool = pool
        self.amount = size_bytes if size_bytes <= MEDIUM_BYTES else 1
        self.users = 0
        self.flow: Flow | None = None
        """Whose share it counts in; None until there is room."""
        self.has_room = asyncio.Event()
        self.lock = asyncio.Lock()
        """Held by the attempt that reads or examines it for all."""
        self.content: Sequence[bytes] = ()
        self.examined: MailText | None = None


class _Pool:
    """The limit of one size of text."""

    def __init__(self, limit: int) -> None:
        self.shares = Shares(limit)
        self.waiting: Turns[HeldText] = Turns()


class TextMemory:
    """Reads texts as far as there is room for them. One per node."""

    def __init__(self, body: Callable[[MessageInfo], Awaitable[list[bytes]]]) -> None:
        self._body = body
        self._texts: dict[Hashable, HeldText] = {}
        self._small = _Pool(TEXTS_BYTES_MAX)
        self._medium = _Pool(TEXTS_BYTES_MAX)
        self._large = _Pool(LARGE_TEXTS_MAX)
        self.used_bytes = 0

    async def read(self, job: Job, gives_way: Callable[[], bool] = lambda: False) -> HeldText:
        """Return the job's text, for the caller to `release`.

        Raises:
            GaveWay: `gives_way` returned True. It is asked now and then while there is no room.
            MessageNotFound, SpoolDamaged: as `body`.
        """
        info = job.item.info
        text = await self._acquire(job, info.id, info.size_bytes, gives_way)
        try:
            async with text.lock:
                text.content = text.content or await self._body(info)
        except BaseException:
            self.release(text)
            raise
        return text

    @contextlib.asynccontextmanager
    async def room_for(self, jobs: Sequence[Job]) -> AsyncIterator[None]:
        """Hold room for texts that the caller reads. Callers that took it text by text would deadlock."""
        largest = max(jobs, key=lambda job: job.item.info.size_bytes)
        text = await self._acquire(largest, object(), sum(job.item.info.size_bytes for job in jobs), lambda: False)
        try:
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
        while (turn := pool.waiting.pop(lambda flow, _: pool.shares.room(flow))) is not None:
            self._admit(*turn)

    async def _acquire(self, job: Job, key: Hashable, size_bytes: int, gives_way: Callable[[], bool]) -> HeldText:
        text = self._texts.get(key)
        if text is None:
            text = self._texts[key] = HeldText(key, size_bytes, self._pool_for(size_bytes))
        text.users += 1
        flow: Flow = (sender_of(job.item.info), job.queue.route)
        if size_bytes > SMALL_BYTES:
            flow += (f"{flow[0]} to {job.queue.destination}",)
        if text.flow is None and text.pool.shares.room(flow):  # then nobody waits in this flow
            text.pool.waiting.discard(text)
            self._admit(flow, text)
        try:
            while text.flow is None:
                text.pool.waiting.add(flow, text)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(GIVE_WAY_S):
                        await text.has_room.wait()
                if not text.has_room.is_set() and gives_way():
                    raise GaveWay
        except BaseException:
            self.release(text)
            raise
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
