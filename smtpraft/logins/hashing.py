"""Two threads for what takes long with passwords: never more at once, and never the event loop.

Clients take turns, so a flood of guesses from one address delays only that address.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from typing import Final, TypeVar

from smtpraft.errors import SmtpRaftError

THREADS: Final = 2
WAITING_MAX: Final = 500  # ten seconds of work

_T = TypeVar("_T")


class Busy(SmtpRaftError):
    """Too much waits already: the client is to come again."""


class Hashing:
    """One per node."""

    def __init__(self) -> None:
        self._threads = ThreadPoolExecutor(THREADS, "passwords")  # none before somebody logs in
        self._busy = 0
        self._waiting: dict[str, deque[asyncio.Future[None]]] = {}
        self._waiting_count = 0

    def close(self) -> None:
        """Begin nothing more."""
        self._threads.shutdown(wait=False, cancel_futures=True)

    @asynccontextmanager
    async def turn(self, who: str) -> AsyncIterator[None]:
        """Wait until it is the turn of `who`; `work` within.

        Raises:
            Busy: too much waits.
        """
        if self._busy < THREADS:
            self._busy += 1
        else:
            await self._wait(who)
        try:
            yield
        finally:
            self._pass_on()

    async def work(self, work: Callable[[], _T]) -> _T:
        """Return what `work` returns on a thread."""
        return await asyncio.get_running_loop().run_in_executor(self._threads, work)

    async def _wait(self, who: str) -> None:
        if self._waiting_count >= WAITING_MAX:
            raise Busy("too many passwords wait to be checked")
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(who, deque()).append(turn)
        self._waiting_count += 1
        try:
            await turn
        except asyncio.CancelledError:
            if not turn.cancelled():  # it had come
                self._pass_on()
            raise

    def _pass_on(self) -> None:
        """Give the place on a thread to the next who waits for one."""
        while self._waiting:
            who, turns = next(iter(self._waiting.items()))
            del self._waiting[who]
            turn = turns.popleft()
            self._waiting_count -= 1
            if turns:
                self._waiting[who] = turns  # behind all others
            if not turn.done():
                turn.set_result(None)
                return
        self._busy -= 1
