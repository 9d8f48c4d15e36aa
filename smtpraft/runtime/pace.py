"""Spreads long work over turns of the event loop, so that a stranger's input cannot delay heartbeats.

    def counted(blocks) -> Steps[int]:          count = await pace.run(counted(blocks))
        count = 0
        for block in blocks:
            count += block.count(b"@")
            yield                               # the loop may do other work here
        return count

A thread would not do: one long C call holds the interpreter's lock, and a thread cannot be cancelled. Work that ends
within the current turn never waits. Nothing interrupts a step, so each must be short for any input.
"""

import asyncio
import math
from collections.abc import Generator
from typing import Final

from smtpraft.runtime.turns import LoopBudget

STEP_S_MAX: Final = 0.005
"""What a step may take at worst. Each turn reserves that much, so that many slow steps cannot share one pass."""

type Steps[T] = Generator[None, None, T]
"""Work that yields between its steps, and returns its result."""


class Pacer:
    """The share of the loop for one piece of work. Its tasks get one turn at a time between them."""

    __slots__ = ("_deadline", "_limit_s", "_queue", "_turns")

    def __init__(self, turns: LoopBudget, limit_s: float = math.inf) -> None:
        """The methods raise TimeoutError if the work still needs a turn `limit_s` after it first waited for one."""
        self._turns = turns
        self._limit_s = limit_s
        self._queue: asyncio.Lock | None = None

    async def step(self) -> None:
        """Return when the caller may take its next step."""
        if self._turns.is_over():
            await self._wait_turn()

    async def run[T](self, steps: Steps[T]) -> T:
        """Take all `steps`, and return their result."""
        is_over = self._turns.is_over
        try:
            while True:
                next(steps)
                if is_over():
                    await self._wait_turn()
        except StopIteration as end:
            result: T = end.value
        return result

    async def _wait_turn(self) -> None:
        clock = asyncio.get_running_loop().time
        if self._queue is None:
            self._queue = asyncio.Lock()
            self._deadline = clock() + self._limit_s
        async with self._queue:
            await self._turns.next_turn(had_turn=True, needs_s=STEP_S_MAX)
        if clock() > self._deadline:
            raise TimeoutError
        self._turns.begin()


UNPACED: Final = Pacer(LoopBudget())
"""Never waits, because the clock of its budget stands still."""


def finished[T](steps: Steps[T]) -> T:
    """Take all `steps` at once, and return their result."""
    try:
        while True:
            next(steps)
    except StopIteration as end:
        result: T = end.value
    return result
