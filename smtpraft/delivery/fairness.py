"""The one rule for all that a node's deliveries have in common: no sender and no route can use it up. No I/O.

Mail gets more of a limit only while its sender and its route together hold less than is free (`Shares`). Where mail
has to wait, the senders take turns (`Turns`).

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
from collections.abc import Callable, Collection, Iterator
from typing import Final, Generic, TypeVar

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
    """A round-robin queue: the senders take turns, and so do the flows of each. One flow's waiters keep their order.

    A destination with mail of several senders waits in the flow of each, and leaves all at its first turn.
    """

    __slots__ = ("_flows", "_senders")

    def __init__(self) -> None:
        self._senders: dict[str, dict[Flow, OrderedDict[T, None]]] = {}
        self._flows: dict[T, set[Flow]] = {}

    def __len__(self) -> int:
        return len(self._flows)

    def __iter__(self) -> Iterator[T]:
        return iter(self._flows)

    @property
    def senders(self) -> Collection[str]:
        """The senders that wait."""
        return self._senders

    def add(self, flow: Flow, waiter: T, *, first: bool = False) -> None:
        """Let `waiter` wait in `flow`, unless it does; with `first`, ahead of that flow's other waiters."""
        flows = self._senders.setdefault(flow[0], {})
        if flow not in flows:
            flows[flow] = OrderedDict()
        flows[flow][waiter] = None
        if first:
            flows[flow].move_to_end(waiter, last=False)
        self._flows.setdefault(waiter, set()).add(flow)

    def pop(self, may_go: Callable[[Flow, T], object] = lambda flow, waiter: True) -> tuple[Flow, T] | None:
        """Remove and return the waiter whose turn it is. A flow is passed over if its first waiter may not go."""
        for sender, flows in self._senders.items():
            for flow, waiters in flows.items():
                waiter = next(iter(waiters))
                if may_go(flow, waiter):
                    flows[flow] = flows.pop(flow)
                    self._senders[sender] = self._senders.pop(sender)
                    self.discard(waiter)
                    return flow, waiter
        return None

    def discard(self, waiter: T) -> None:
        """Remove `waiter` from all flows."""
        for flow in self._flows.pop(waiter, ()):
            flows = self._senders[flow[0]]
            del flows[flow][waiter]
            if not flows[flow]:
                del flows[flow]
            if not flows:
                del self._senders[flow[0]]

    def clear(self) -> None:
        """Remove all waiters."""
        self._senders.clear()
        self._flows.clear()
