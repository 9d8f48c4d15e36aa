"""The driver's tick timer, and the schedule of the work that runs on only some ticks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable


class Ticker:
    """Calls a callback every `tick_s` seconds of `clock`. The callback must call `advance`, or the ticks end."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        clock: Callable[[], float],
        *,
        tick_s: float,
        check_s: float,
        sweep_s: float,
    ) -> None:
        """`check_s` and `sweep_s` are the intervals of `check_due` and `sweep_due`."""
        self._loop = loop
        self._clock = clock
        self._tick_s = tick_s
        self._check_s = check_s
        self._sweep_s = sweep_s
        self._callback: Callable[[], None]
        self._handle: asyncio.TimerHandle | None = None
        self._next_tick = self._next_check = self._next_sweep = 0.0
        self.lag_s = 0.0
        """How late the last tick was."""

    def start(self, callback: Callable[[], None]) -> None:
        """Schedule the first tick."""
        self._callback = callback
        self._next_tick = self._clock() + self._tick_s
        self._handle = self._loop.call_later(self._tick_s, callback)

    def stop(self) -> None:
        """Cancel the next tick."""
        if self._handle is not None:
            self._handle.cancel()

    def advance(self) -> float:
        """Record the lag of the current tick, schedule the next one, and return the current time."""
        now = self._clock()
        self.lag_s = max(0.0, now - self._next_tick)
        # Do not make up missed ticks after a pause: a burst of them would look like a silent leader.
        self._next_tick = max(self._next_tick + self._tick_s, now + self._tick_s / 2)
        self._handle = self._loop.call_later(self._next_tick - now, self._callback)
        return now

    def check_due(self, now: float) -> bool:
        """True at most once every `check_s` seconds."""
        if now < self._next_check:
            return False
        self._next_check = now + self._check_s
        return True

    def sweep_due(self, now: float) -> bool:
        """True at most once every `sweep_s` seconds."""
        if now < self._next_sweep:
            return False
        self._next_sweep = now + self._sweep_s
        return True
