"""What this node has to deliver and does not hold in memory: where it is found again. No I/O, no clock.

Every message of ours that is not held, and not in memory, is found in one of three ways:

    noted      it is due: each of its destinations has its number, eight bytes      read by number
    horizon    it waits for its time, which is after the horizon                    read by time
    unseen     nobody has looked since the start, or a take-over: a later id        read by id

So a destination gets its next messages without a search, however many others wait, and however long.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from smtpraft.delivery.destination import DestinationQueue

NOTED_MAX: Final = 1_000_000
"""So many numbers are kept. What finds no room is unseen again, and read when there is some."""

Key = tuple[int, int]
"""(when it is due, number): the order in which messages wait."""


class ByNumber(NamedTuple):
    """Read these messages, noted for destinations that have little else to do."""

    asked: dict[DestinationQueue, list[int]]

    @property
    def numbers(self) -> list[int]:
        return [number for numbers in self.asked.values() for number in numbers]


class ByTime(NamedTuple):
    """Read up to `limit` messages that are due by `until_ms`, the soonest after `after` first."""

    after: Key
    until_ms: int
    limit: int


class ById(NamedTuple):
    """Read up to `limit` messages with numbers above `after` that were due by `due_by_ms`, in their order."""

    after: int
    due_by_ms: int
    limit: int


Search = ByNumber | ByTime | ById


class Numbers:
    """A queue of message numbers that takes eight bytes for each."""

    __slots__ = ("_first", "_items")

    def __init__(self) -> None:
        self._items = array("q")
        self._first = 0

    def __len__(self) -> int:
        return len(self._items) - self._first

    def append(self, number: int) -> None:
        self._items.append(number)

    def put_first(self, numbers: Sequence[int]) -> None:
        """Put these, in this order, before all others."""
        self._items[: self._first] = array("q", numbers)
        self._first = 0

    def take(self, count: int) -> list[int]:
        """Remove the first `count`, or all; return them."""
        end = min(self._first + count, len(self._items))
        taken = self._items[self._first : end].tolist()
        self._first = end
        if 2 * end >= len(self._items):
            del self._items[:end]
            self._first = 0
        return taken


class Backlog:
    """The three places. Whoever puts something into memory, or lets go of it, keeps them right."""

    def __init__(self) -> None:
        self.unseen: int | None = None
        """Messages with numbers above this may be ours, and due, and in no other place; None: there are none."""
        self.unseen_due_ms = 0
        """Those were due by this time. What becomes due later is found by time."""
        self.horizon: Key | None = None
        """What waits and is not in memory comes after this; None: there is nothing."""
        self.noted = 0
        self._noted: dict[DestinationQueue, Numbers] = {}

    def forget(self, now_ms: int) -> None:
        """Everything may have changed: nobody has looked."""
        self._noted.clear()
        self.noted = 0
        self.unseen, self.unseen_due_ms = 0, now_ms
        self.horizon = (now_ms, 0)

    def waits_beyond(self, due_ms: int, number: int) -> bool:
        """True if a search by time will find a message due at `due_ms`, so that it need not be kept."""
        return self.horizon is not None and (due_ms, number) > self.horizon

    def draw_in(self, due_ms: int, number: int) -> None:
        """A message that waits until `due_ms` is not in memory: the horizon is no further than that."""
        before = (due_ms, number - 1)
        if self.horizon is None or before < self.horizon:
            self.horizon = before

    def look_after(self, number: int, due_by_ms: int) -> None:
        """Messages with numbers above `number` that were due by `due_by_ms` may be in no other place."""
        self.unseen = number if self.unseen is None else min(self.unseen, number)
        self.unseen_due_ms = max(self.unseen_due_ms, due_by_ms)

    @property
    def destinations(self) -> int:
        """How many have something noted."""
        return len(self._noted)

    def count(self, queue: DestinationQueue) -> int:
        """Return how many messages are noted for a destination."""
        numbers = self._noted.get(queue)
        return len(numbers) if numbers is not None else 0

    def note(self, number: int, due_ms: int, queues: Iterable[DestinationQueue], now_ms: int) -> None:
        """A message that is due at these destinations is not in memory."""
        if self.unseen is not None and number > self.unseen and due_ms <= self.unseen_due_ms:
            return  # it is found when somebody looks there
        if self.noted >= NOTED_MAX:
            self.look_after(number - 1, now_ms)
            return
        for queue in queues:
            numbers = self._noted.get(queue)
            if numbers is None:
                numbers = self._noted[queue] = Numbers()
            numbers.append(number)
            self.noted += 1

    def note_first(self, queue: DestinationQueue, numbers: Sequence[int]) -> None:
        """These messages, due at a destination before all that it has noted, are not in memory any more."""
        if numbers:
            self._noted.setdefault(queue, Numbers()).put_first(numbers)
            self.noted += len(numbers)

    def take(self, queue: DestinationQueue, count: int) -> list[int]:
        """Remove the first `count` numbers that are noted for a destination; return them."""
        numbers = self._noted.get(queue)
        if numbers is None:
            return []
        taken = numbers.take(count)
        if not numbers:
            del self._noted[queue]
        self.noted -= len(taken)
        return taken
