"""Tracks the messages that this node must deliver but does not keep in memory. No I/O, no clock.

Invariant: each owned message that is neither held nor in memory is in one of three sets:

    spilled    due now; its number (8 bytes) is in its stream's backlog at its destinations   read by number
    horizon    due later than the horizon                                                     read by time
    unseen     not scanned since the start or a takeover; above a given id                    read by id

So a destination gets each stream's next messages without a scan, however many others are waiting.
"""

from array import array
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from smtpraft.delivery.schedule.destination import DestinationQueue
from smtpraft.delivery.streams import NO_WORD, OTHER_WORDS, Stream, place_of
from smtpraft.spool.types import ORDINAL_BITS, MessageInfo, number_of

SPILLED_MAX: Final = 1_000_000
"""The limit on spilled numbers. Further messages count as unseen, and are scanned when there is room."""

SENDERS_MAX: Final = 32
"""The senders with backlogs of their own at one destination. Further senders share the backlog of `OTHERS`."""
OTHERS: Final = "<others>"

type BacklogKey = tuple[DestinationQueue, Stream]
"""Names a *backlog*: the spilled messages of one stream at one destination."""

type DueKey = tuple[int, int]
"""(due time, message number): the order of waiting messages."""


class ByNumber(NamedTuple):
    """A request to read the given spilled messages, for destinations that have few messages in memory."""

    asked: dict[BacklogKey, list[int]]

    @property
    def numbers(self) -> list[int]:
        return list({number: None for numbers in self.asked.values() for number in numbers})


class ByTime(NamedTuple):
    """A request to read up to `limit` messages that come after `after` and are due by `until_ms`, earliest first."""

    after: DueKey
    until_ms: int
    limit: int


class ById(NamedTuple):
    """A request to read up to `limit` messages numbered above `after` that were due by `due_by_ms`, by number."""

    after: int
    due_by_ms: int
    limit: int


type Search = ByNumber | ByTime | ById


class Numbers:
    """A queue of message numbers that takes eight bytes for each."""

    __slots__ = ("_first", "_items", "weight")

    def __init__(self) -> None:
        self._items = array("q")
        self._first = 0
        self.weight = 1
        """The weight of the heaviest message whose number has been in this queue; see `Item.weight`."""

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
    """The spilled, horizon and unseen sets. `Capacity` adds messages to them, and `Paging` takes messages out."""

    def __init__(self) -> None:
        self.unseen: int | None = None
        """Messages numbered above this may be owned, due and in no other set. None if all have been scanned."""
        self.unseen_due_ms = 0
        """The unseen messages were due by this time. Those due later are found by time."""
        self.horizon: DueKey | None = None
        """Every waiting message that is not in memory comes after this key. None if there are none."""
        self.spilled_count = 0
        self.sender_count = 0
        """The number of senders with spilled messages, summed over the destinations."""
        self._spilled: dict[DestinationQueue, dict[str, dict[str, Numbers]]] = {}
        """The backlogs by destination, sender and word. No value is empty."""
        self._applied_index: int | None = None
        self._unapplied: set[int] = set()
        """The messages that were spilled before they were applied, until they are applied or a refill takes them."""

    def is_empty(self) -> bool:
        """True if all three sets are empty, so that there is nothing to search for."""
        return self.horizon is None and self.unseen is None and not self.spilled_count

    def forget(self, now_ms: int) -> None:
        """Reset the backlog so that the whole queue is read again."""
        self._spilled.clear()
        self._unapplied.clear()
        self.spilled_count = self.sender_count = 0
        self.unseen, self.unseen_due_ms = 0, now_ms
        self.horizon = (now_ms, 0)

    def not_spilled(self, accepted: Sequence[MessageInfo], applied_index: int) -> Sequence[MessageInfo]:
        """Return the new messages of an applied batch, except those that have been spilled since their commit."""
        self._applied_index = applied_index
        if not self._unapplied:
            return accepted
        others = [info for info in accepted if number_of(info.id) not in self._unapplied]
        self._unapplied.difference_update(number_of(info.id) for info in accepted)
        return others

    def _is_unapplied(self, number: int) -> bool:
        return self._applied_index is not None and number >> ORDINAL_BITS > self._applied_index

    def is_behind_horizon(self, due_ms: int, number: int) -> bool:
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

    def keys_at(self, queue: DestinationQueue) -> Iterator[BacklogKey]:
        """Yield the backlogs at a destination. None is empty."""
        for sender, words in self._spilled.get(queue, {}).items():
            for word in words:
                yield queue, (sender, word)

    def count(self, queue: DestinationQueue) -> int:
        """Return how many messages are spilled for a destination."""
        return sum(len(numbers) for words in self._spilled.get(queue, {}).values() for numbers in words.values())

    def has(self, key: BacklogKey) -> bool:
        """True if the backlog has messages."""
        queue, (sender, word) = key
        return word in self._words(queue, sender)

    def has_older(self, queue: DestinationQueue, stream: Stream) -> bool:
        """True if a new message of `stream` has others ahead of it at `queue`, both in memory and spilled."""
        sender, word = stream
        words = self._words(queue, sender)
        return place_of(word, words) in words and queue.ready.count(sender, word) > 0

    def weight(self, key: BacklogKey) -> int:
        """Return the weight of the heaviest message that the backlog has had."""
        queue, (sender, word) = key
        return self._spilled[queue][sender][word].weight

    def part_of(self, key: BacklogKey, quota: int) -> int:
        """Return the part of its sender's `quota` that a backlog gets. The sender's backlogs there share it."""
        queue, (sender, _) = key
        return max(1, quota // max(1, len(self._words(queue, sender))))

    def ready_count(self, key: BacklogKey) -> int:
        """Return how many of the jobs that are due at a backlog's destination belong to that backlog's stream."""
        queue, (sender, word) = key
        ready = queue.ready
        if sender == OTHERS:
            return len(ready) - sum(map(ready.count, self._spilled.get(queue, ())))
        if word == OTHER_WORDS:
            named = [other for other in self._words(queue, sender) if other != OTHER_WORDS]
            return max(0, ready.count(sender) - sum(ready.count(sender, other) for other in named))
        return ready.count(sender, word)

    def spill(
        self, info: MessageInfo, stream: Stream, weight: int, queues: Iterable[DestinationQueue], now_ms: int
    ) -> None:
        """Record that a message is due at `queues` but is not in memory."""
        number = number_of(info.id)
        if self.unseen is not None and number > self.unseen and info.next_attempt_ms <= self.unseen_due_ms:
            return  # the scan of unseen messages will find it
        if self.spilled_count >= SPILLED_MAX:
            self.mark_unseen(number - 1, now_ms)
            return
        is_unapplied = self._is_unapplied(number)
        for queue in queues:
            self._numbers((queue, stream), weight).append(number)
            self.spilled_count += 1
            if is_unapplied:
                self._unapplied.add(number)

    def spill_first(self, key: BacklogKey, numbers: Sequence[int], weight: int = 1) -> None:
        """Spill messages that were evicted from memory, ahead of those already in the backlog."""
        self._numbers(key, weight).put_first(numbers)
        self.spilled_count += len(numbers)
        self._unapplied.update(filter(self._is_unapplied, numbers))

    def take(self, key: BacklogKey, count: int) -> list[int]:
        """Remove and return up to `count` of the backlog's numbers."""
        queue, (sender, word) = key
        senders = self._spilled[queue]
        words = senders[sender]
        taken = words[word].take(count)
        self.spilled_count -= len(taken)
        self._unapplied.difference_update(taken)  # a read may not find them yet, so their batch must load them
        if not words[word]:
            del words[word]
        if not words:
            del senders[sender]
            self.sender_count -= 1
        if not senders:
            del self._spilled[queue]
        return taken

    def _words(self, queue: DestinationQueue, sender: str) -> dict[str, Numbers]:
        return self._spilled.get(queue, {}).get(sender, {})

    def _numbers(self, key: BacklogKey, weight: int) -> Numbers:
        queue, (sender, word) = key
        senders = self._spilled.setdefault(queue, {})
        if sender not in senders and len(senders) >= SENDERS_MAX:
            sender, word = OTHERS, NO_WORD
        if sender not in senders:
            senders[sender] = {}
            self.sender_count += 1
        words = senders[sender]
        word = place_of(word, words)
        if word not in words:
            words[word] = Numbers()
        numbers = words[word]
        numbers.weight = max(numbers.weight, weight)
        return numbers
