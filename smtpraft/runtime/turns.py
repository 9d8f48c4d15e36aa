"""Time slices of the event loop for the connections of one server, so that clients cannot delay heartbeats.

A connection may work for `TURN_S` at a time, and all connections together for `PASS_S` in one pass of the loop. Work
beyond that waits in a queue, in arrival order, and the loop serves its timers and its other sockets in between. Nothing
is interrupted: a pass can overrun by one step, so every step must be short by itself.

    if turns.is_spent:
        turns.wait(go_on)   # and stop reading from the client
    else:
        turns.begin()
        ...                 # one step; another one unless turns.is_over()
        turns.end()
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable
from typing import Final

TURN_S: Final = 0.001
PASS_S: Final = 0.01  # a heartbeat and its response take a few passes, and an election begins after 0.15 s


class LoopBudget:
    """The time budget of one server's connections. Its clock stands still until `start`."""

    __slots__ = ("_began", "_clock", "_is_scheduled", "_loop", "_promised_s", "_queues", "_spent_s", "is_spent")

    def __init__(self) -> None:
        self.is_spent = False
        """True if this pass has no time left. New work must `wait`."""
        self._clock: Callable[[], float] = float
        self._loop: asyncio.AbstractEventLoop
        self._began = 0.0
        self._spent_s = 0.0
        self._promised_s = 0.0  # time reserved for tasks that were woken in this pass and run in the next
        self._is_scheduled = False
        # New input, and connections that used a whole turn. The two are served alternately, so a client with one short
        # command does not queue behind a thousand that flood.
        self._queues: tuple[deque[Callable[[], object]], ...] = (deque(), deque())

    def start(self, loop: asyncio.AbstractEventLoop, clock: Callable[[], float] | None = None) -> None:
        """Start measuring, with `clock` or else with the time of `loop`, which keeps a simulation deterministic."""
        self._loop = loop
        is_cached = any(kind.__module__.startswith("uvloop") for kind in type(loop).__mro__)  # read once per pass
        self._clock = clock or (time.monotonic if is_cached else loop.time)

    def begin(self) -> None:
        """Start a turn."""
        self._began = self._clock()

    def is_over(self) -> bool:
        """True if the current turn has used its time."""
        return self._clock() - self._began >= TURN_S

    def end(self) -> None:
        """Charge the time since `begin`, or since the last `end`, to this pass."""
        now = self._clock()
        self._spent_s = spent_s = self._spent_s + now - self._began
        self._began = now
        if spent_s >= TURN_S:  # less is carried over: a quiet server schedules no callback per read
            self.is_spent = spent_s >= PASS_S
            self._schedule()

    def wait(self, go_on: Callable[[], object], had_turn: bool = False) -> None:
        """Queue the callback `go_on` for a later turn. It is never called synchronously, nor while `is_spent`."""
        self._queues[had_turn].append(go_on)
        self._schedule()

    def next_turn(self, *, had_turn: bool = False, needs_s: float = TURN_S) -> asyncio.Future[None]:
        """Like `wait`, but return a future that completes when the turn comes. Its pass reserves `needs_s` for it."""
        turn = self._loop.create_future()

        def wake() -> None:
            if not turn.done():
                self._promised_s += needs_s
                turn.set_result(None)

        self.wait(wake, had_turn)
        return turn

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._next_pass)

    def _next_pass(self) -> None:
        self._spent_s = self._promised_s = 0.0
        self.is_spent = False
        new, busy = self._queues
        try:
            while (new or busy) and self._has_time():
                if new:
                    new.popleft()()
                if busy and self._has_time():
                    busy.popleft()()
        finally:
            self._is_scheduled = False
            if new or busy or self._spent_s >= TURN_S:
                self._schedule()

    def _has_time(self) -> bool:
        return self._spent_s + self._promised_s < PASS_S
