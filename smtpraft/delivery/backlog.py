"""Tracks the messages that this node must deliver but does not keep in memory. No I/O, no clock.

Invariant: each owned message that is neither held nor in memory is in one of three sets:

    noted      due now; each of its destinations lists its number (8 bytes)     read by number
    horizon    due later than the horizon                                       read by time
    unseen     not scanned since the start or a takeover; above a given id      read by id

So a destination gets its next messages without a scan, however many others are waiting.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from smtpraft.delivery.destination import DestinationQueue

NOTED_MAX: Final = 1_000_000
"""The limit on noted numbers. Further messages count as unseen, and are scanned when there is room."""

Key = tuple[int, int]
"""(due time, message number): the order of waiting messages."""


class ByNumber(NamedTuple):
    """A request to read the given noted messages, for destinations that have few messages in memory."""

    asked: dict[DestinationQueue, list[int]]

    @property
    def numbers(self) -> list[int]:
        return [number for numbers in self.asked.values() for number in numbers]


class ByTime(NamedTuple):
    """A request to read up to `limit` messages that come after `after` and are due by `until_ms`, earliest first."""

    after: Key
    until_ms: int
    limit: int


class ById(NamedTuple):
    """A request to read up to `limit` messages numbered above `after` that were due by `due_by_ms`, by number."""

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
        """Insert `numbers` at the front, in order."""
        self._items[: self._first] = array("q", numbers)
        self._first = 0

    def take(self, count: int) -> list[int]:
        """Remove and return up to `count` numbers from the front."""
        end = min(self._first + count, len(self._items))
        taken = self._items[self._first : end].tolist()
        self._first = end
        if 2 * end >= len(self._items):
            del self._items[:end]
            self._first = 0
        return taken


class Backlog:
    """The noted, horizon and unseen sets. `Schedule` updates them whenever it loads or evicts a message."""

    def __init__(self) -> None:
        self.unseen: int | None = None
        """Messages numbered above this may be owned, due and in no other set. None if all have been scanned."""
        self.unseen_due_ms = 0
        """The unseen messages were due by this time. Those due later are found by time."""
        self.horizon: Key | None = None
        """Every waiting message that is not in memory comes after this key. None if there are none."""
        self.noted = 0
        self._noted: dict[DestinationQueue, Numbers] = {}

    def forget(self, now_ms: int) -> None:
        """Reset the backlog so that the whole queue is read again."""
        self._noted.clear()
        self.noted = 0
        self.unseen, self.unseen_due_ms = 0, now_ms
        self.horizon = (now_ms, 0)

    def waits_beyond(self, due_ms: int, number: int) -> bool:
        """True if a search by time will find a message due at `due_ms`, so that it need not be kept."""
        return self.horizon is not None and (due_ms, number) > self.horizon

    def lower_horizon(self, due_ms: int, number: int) -> None:
        """Move the horizon back, if necessary, to cover a message that is due at `due_ms` and is not in memory."""
        before = (due_ms, number - 1)
        if self.horizon is None or before < self.horizon:
            self.horizon = before

    def mark_unseen(self, number: int, due_by_ms: int) -> None:
        """Mark as unseen the messages numbered above `number` that were due by `due_by_ms`."""
        self.unseen = number if self.unseen is None else min(self.unseen, number)
        self.unseen_due_ms = max(self.unseen_due_ms, due_by_ms)

    @property
    def destinations(self) -> int:
        """The number of destinations that have noted messages."""
        return len(self._noted)

    def count(self, queue: DestinationQueue) -> int:
        """Return how many messages are noted for a destination."""
        numbers = self._noted.get(queue)
        return len(numbers) if numbers is not None else 0

    def note(self, number: int, due_ms: int, queues: Iterable[DestinationQueue], now_ms: int) -> None:
        """Record that a message is due at `queues` but is not in memory."""
        if self.unseen is not None and number > self.unseen and due_ms <= self.unseen_due_ms:
            return  # the scan of unseen messages will find it
        if self.noted >= NOTED_MAX:
            self.mark_unseen(number - 1, now_ms)
            return
        for queue in queues:
            numbers = self._noted.get(queue)
            if numbers is None:
                numbers = self._noted[queue] = Numbers()
            numbers.append(number)
            self.noted += 1

    def note_first(self, queue: DestinationQueue, numbers: Sequence[int]) -> None:
        """Note messages that were evicted from memory, ahead of those already noted for `queue`."""
        if numbers:
            self._noted.setdefault(queue, Numbers()).put_first(numbers)
            self.noted += len(numbers)

    def take(self, queue: DestinationQueue, count: int) -> list[int]:
        """Remove and return up to `count` of the numbers noted for `queue`."""
        numbers = self._noted.get(queue)
        if numbers is None:
            return []
        taken = numbers.take(count)
        if not numbers:
            del self._noted[queue]
        self.noted -= len(taken)
        return taken
