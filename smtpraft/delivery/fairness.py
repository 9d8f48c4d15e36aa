"""The one rule for all that a node's deliveries have in common: no sender and no route can use it up. No I/O.

Mail gets more of a limit only while its sender and its route together hold less than is free (`Shares`). Where mail
has to wait, the senders take turns (`Turns`). Within one sender's share and turns, so do its `streams`.

    one sender on one route                    at most a third
    one sender on all routes; one route        at most half
    a second sender on that route              a ninth at once, and a fifth when both have had their turns

So nothing is set aside in advance, and nobody has to say which mail is bulk. Network switches share their buffers in
this way, by the name of dynamic thresholds.

Senders take turns to connect, for a connection to a busy server, for memory, and to be loaded from disk. Domains that
have just taken mail count as a second route for connections, so a sender's silent domains do not stop them. DNS queries
are limited by their sender's connections; one that stays unanswered soon stops counting against the others.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterator
from typing import Final, Generic, TypeVar

from smtpraft.delivery.streams import NO_WORD, Stream, place_of
from smtpraft.spool.types import MessageInfo

T = TypeVar("T")

Flow = tuple[str, ...]
"""Whose mail it is: the name of its sender, and then that of its route. A limit may add more names."""

NOTIFICATIONS: Final = "<>"
"""The sender of our own notifications."""


def sender_of(info: MessageInfo) -> str:
    """Return the login, or else the client's address. Unlike the envelope's sender, a client cannot vary them."""
    return NOTIFICATIONS if info.is_bounce else info.auth or info.client_host


class Shares:
    """Counts how much of one limit each name of a flow holds."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._held: dict[str, int] = {}
        self.used = 0

    def room(self, flow: Flow) -> int:
        """Return how much `flow` may take now, before its names hold as much as is free."""
        gap = self._limit - self.used
        for name in flow:
            gap -= self._held.get(name, 0)
        return max(0, (gap + len(flow)) // (len(flow) + 1))

    def add(self, flow: Flow, amount: int) -> None:
        """Record that `flow` has taken `amount`, or has given it back if that is negative."""
        held = self._held
        self.used += amount
        for name in flow:
            if total := held.get(name, 0) + amount:
                held[name] = total
            else:
                held.pop(name, None)


class Turns(Generic[T]):
    """A round-robin queue: the senders take turns, so do the flows of each, and so do the words of each flow.

    The waiters of one word keep their order. A destination with mail of several streams waits as each of them, and
    leaves all at its first turn.
    """

    __slots__ = ("_places", "_senders", "last_word")

    def __init__(self) -> None:
        self._senders: dict[str, dict[Flow, dict[str, OrderedDict[T, None]]]] = {}
        self._places: dict[T, set[tuple[Flow, str]]] = {}
        self.last_word = NO_WORD
        """The word whose turn the last `pop` was."""

    def __len__(self) -> int:
        return len(self._places)

    def __iter__(self) -> Iterator[T]:
        return iter(self._places)

    def streams(self) -> Iterator[Stream]:
        """Yield the streams that wait, once for each of their flows."""
        for sender, flows in self._senders.items():
            for words in flows.values():
                for word in words:
                    yield sender, word

    def add(self, flow: Flow, waiter: T, word: str = NO_WORD, *, first: bool = False) -> None:
        """Let `waiter` wait in `flow` under `word`, unless it does; with `first`, ahead of the others there."""
        words = self._senders.setdefault(flow[0], {}).setdefault(flow, {})
        word = place_of(word, words)
        if word not in words:
            words[word] = OrderedDict()
        words[word][waiter] = None
        if first:
            words[word].move_to_end(waiter, last=False)
        self._places.setdefault(waiter, set()).add((flow, word))

    def pop(self, may_go: Callable[[Flow, T], object] = lambda flow, waiter: True) -> tuple[Flow, T] | None:
        """Remove and return the waiter whose turn it is. A word is passed over if its first waiter may not go."""
        for sender, flows in self._senders.items():
            for flow, words in flows.items():
                for word, waiters in words.items():
                    waiter = next(iter(waiters))
                    if may_go(flow, waiter):
                        words[word] = words.pop(word)
                        flows[flow] = flows.pop(flow)
                        self._senders[sender] = self._senders.pop(sender)
                        self.last_word = word
                        self.discard(waiter)
                        return flow, waiter
        return None

    def discard(self, waiter: T) -> None:
        """Remove `waiter` from all flows."""
        for flow, word in self._places.pop(waiter, ()):
            flows = self._senders[flow[0]]
            words = flows[flow]
            del words[word][waiter]
            if not words[word]:
                del words[word]
            if not words:
                del flows[flow]
            if not flows:
                del self._senders[flow[0]]

    def clear(self) -> None:
        """Remove all waiters."""
        self._senders.clear()
        self._places.clear()
