"""Shares each limit of a node's deliveries, so that no sender and no route can use it up. No I/O.

Mail gets more of a limit only while its sender and its route together hold less than is free (`DynamicThreshold`).
Where mail has to wait, the senders take turns (`FairQueue`). Within one sender's turns, its `streams` take turns too.
This is how much of a limit each can get:

    one sender on one route                    at most a third
    one sender on all routes; one route        at most half
    a second sender on that route              a ninth at once, and a fifth when both have had their turns

So nothing is set aside in advance, and nobody has to say which mail is bulk. Network switches share their buffers in
this way, and call it dynamic thresholds.

Senders take turns to start a connection, to get a slot at a busy server, to get memory, and to be loaded from disk. For
connections, domains that have just accepted mail count as a second route. So a sender's mail for silent domains does
not stop its mail for working domains. DNS queries are limited by their sender's connections, and a query that stays
unanswered soon stops counting against the other queries.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterator
from typing import Final

from smtpraft.delivery.streams import NO_WORD, Stream, place_of
from smtpraft.spool.types import MessageInfo

type SenderRoute = tuple[str, ...]
"""The names under which mail counts against a limit: its sender, and then its route. A limit may add more names."""

NOTIFICATIONS: Final = "<>"
"""The sender of our own notifications."""


def sender_of(info: MessageInfo) -> str:
    """Return the sender for fairness: the login, or else the client's address.

    A client can choose any envelope sender, but cannot vary these two.
    """
    return NOTIFICATIONS if info.is_bounce else info.auth or info.client_host


class DynamicThreshold:
    """Counts how much of one limit each sender and each route holds."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self.held: dict[str | Stream, int] = {}
        """By name. No value is 0."""
        self.used = 0

    def room(self, sender_route: SenderRoute) -> int:
        """Return how much `sender_route` may take now, until its sender and route together hold as much as is free."""
        gap = self._limit - self.used
        for name in sender_route:
            gap -= self.held.get(name, 0)
        return max(0, (gap + len(sender_route)) // (len(sender_route) + 1))

    def add(self, names: tuple[str | Stream, ...], amount: int) -> None:
        """Record that mail has taken `amount`, or has given it back if that is negative.

        `names` are its `SenderRoute`, and its stream if `Holdings` is to know it.
        """
        held = self.held
        self.used += amount
        for name in names:
            if total := held.get(name, 0) + amount:
                held[name] = total
            else:
                held.pop(name, None)


class FairQueue[T]:
    """A round-robin queue: the senders take turns, so do the routes of each sender, and the words on each route.

    The waiters of one word keep their order. A destination with mail of several streams waits once for each stream.
    When any of these entries gets its turn, all of them are removed.
    """

    __slots__ = ("_places", "_senders")

    def __init__(self) -> None:
        self._senders: dict[str, dict[SenderRoute, dict[str, OrderedDict[T, None]]]] = {}
        self._places: dict[T, set[tuple[SenderRoute, str]]] = {}

    def __len__(self) -> int:
        return len(self._places)

    def __iter__(self) -> Iterator[T]:
        return iter(self._places)

    def streams(self) -> Iterator[Stream]:
        """Yield the streams that wait, once for each of their routes."""
        for sender, sender_routes in self._senders.items():
            for words in sender_routes.values():
                for word in words:
                    yield sender, word

    def add(self, sender_route: SenderRoute, waiter: T, word: str = NO_WORD, *, first: bool = False) -> None:
        """Add `waiter` under `sender_route` and `word`, unless it is there. With `first`, put it at the front."""
        words = self._senders.setdefault(sender_route[0], {}).setdefault(sender_route, {})
        word = place_of(word, words)
        if word not in words:
            words[word] = OrderedDict()
        words[word][waiter] = None
        if first:
            words[word].move_to_end(waiter, last=False)
        self._places.setdefault(waiter, set()).add((sender_route, word))

    def pop(
        self, may_go: Callable[[SenderRoute, T], object] = lambda sender_route, waiter: True
    ) -> tuple[SenderRoute, str, T] | None:
        """Remove the waiter whose turn it is. Return its sender and route, its word, and the waiter.

        A word is passed over if its first waiter may not go.
        """
        for sender, sender_routes in self._senders.items():
            for sender_route, words in sender_routes.items():
                for word, waiters in words.items():
                    waiter = next(iter(waiters))
                    if may_go(sender_route, waiter):
                        words[word] = words.pop(word)
                        sender_routes[sender_route] = sender_routes.pop(sender_route)
                        self._senders[sender] = self._senders.pop(sender)
                        self.discard(waiter)
                        return sender_route, word, waiter
        return None

    def discard(self, waiter: T) -> None:
        """Remove `waiter` from every place where it waits."""
        for sender_route, word in self._places.pop(waiter, ()):
            sender_routes = self._senders[sender_route[0]]
            words = sender_routes[sender_route]
            del words[word][waiter]
            if not words[word]:
                del words[word]
            if not words:
                del sender_routes[sender_route]
            if not sender_routes:
                del self._senders[sender_route[0]]

    def clear(self) -> None:
        """Remove all waiters."""
        self._senders.clear()
        self._places.clear()
