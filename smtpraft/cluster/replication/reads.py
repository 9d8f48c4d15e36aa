"""Linearizable reads, confirmed in batches with ReadIndex (Raft thesis §6.4).

Reads that arrive together form a round, identified by a context. When the core returns the round's read index, its
readers wait until this node has applied that index. A lost round is retried. Event loop thread only.

A read of state that only urgent entries change is confirmed in the same way. It then waits only for those entries, so
the others stay deferred (`Applier.settled_index`).
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from dataclasses import dataclass, field
from typing import Final

from smtpraft.consensus import ProposalDropped, RawNode
from smtpraft.consensus.messages import ReadState

ROUND_RETRY_S: Final = 0.3


@dataclass(slots=True)
class _Round:
    context: bytes
    retry_at: float
    waiters: list[asyncio.Future[int]] = field(default_factory=list)


class _UrgentRead(asyncio.Future[int]):
    """The future of a read that waits only for urgent entries."""


class Reads:
    """The pending linearizable reads of one node."""

    def __init__(self, incarnation: bytes, retry_s: float = ROUND_RETRY_S) -> None:
        """`retry_s` must be longer than a round takes: two round trips at a follower."""
        self._retry_s = max(retry_s, ROUND_RETRY_S)
        self._prefix = incarnation[:8]
        self._numbers = itertools.count(1)
        self._new: list[asyncio.Future[int]] = []
        self._rounds: dict[bytes, _Round] = {}
        self._confirmed: list[tuple[int, asyncio.Future[int]]] = []
        self._confirmed_urgent: list[tuple[int, asyncio.Future[int]]] = []

    def ask(self, loop: asyncio.AbstractEventLoop, only_urgent: bool = False) -> asyncio.Future[int]:
        """Start a read. The future returns the read index once that is `applied`, or with `only_urgent`, `settled`."""
        future: asyncio.Future[int] = _UrgentRead(loop=loop) if only_urgent else loop.create_future()
        self._new.append(future)
        return future

    def ask_core(self, core: RawNode, now: float) -> None:
        """Call `read_index` on the core for the rounds that are due."""
        if self.has_work(now):
            for context in self.contexts(now):
                with contextlib.suppress(ProposalDropped):  # no leader now: the round is retried later
                    core.read_index(context)

    def retry_all(self) -> None:
        """Retry all pending rounds in the next turn, because the leader has changed."""
        for read in self._rounds.values():
            read.retry_at = 0.0

    def contexts(self, now: float) -> list[bytes]:
        """Start one round for all new and timed-out readers, if any, and return its context in a list."""
        contexts = []
        for read in list(self._rounds.values()):
            read.waiters = [waiter for waiter in read.waiters if not waiter.done()]
            if not read.waiters:
                del self._rounds[read.context]
            elif now >= read.retry_at:
                # Retry under a new context: a late answer to the old one could predate the new round's other readers.
                self._new.extend(read.waiters)
                del self._rounds[read.context]
        if self._new:
            context = self._prefix + next(self._numbers).to_bytes(8, "big")
            self._rounds[context] = _Round(context, now + self._retry_s, self._new)
            self._new = []
            contexts.append(context)
        return contexts

    def confirmed(self, state: ReadState, applied_index: int) -> None:
        """Record the read index that the core has confirmed for the round `state.context`."""
        read = self._rounds.pop(state.context, None)
        if read is not None:
            for waiter in read.waiters:
                readers = self._confirmed_urgent if isinstance(waiter, _UrgentRead) else self._confirmed
                readers.append((state.index, waiter))
            self.applied(applied_index)

    def applied(self, applied_index: int) -> None:
        """Wake the readers whose read index is at or below `applied_index`."""
        if self._confirmed:
            self._confirmed = _wake(self._confirmed, applied_index)

    def settled(self, settled_index: int) -> None:
        """Wake the readers of urgent entries whose read index is at or below `settled_index`."""
        if self._confirmed_urgent:
            self._confirmed_urgent = _wake(self._confirmed_urgent, settled_index)

    @property
    def waiting(self) -> bool:
        """True if a reader waits for committed entries to reach the applier, or to be applied."""
        return bool(self._confirmed or self._confirmed_urgent)

    @property
    def waiting_for_all(self) -> bool:
        """True if a reader waits for this node to apply committed entries, urgent or not."""
        return bool(self._confirmed)

    @property
    def has_some(self) -> bool:
        """True if a read is not confirmed yet."""
        return bool(self._new or self._rounds)

    def has_work(self, now: float) -> bool:
        """True if new readers are waiting, or a round is due for a retry."""
        if self._new or not self._rounds:
            return bool(self._new)
        return now >= min([read.retry_at for read in self._rounds.values()])

    def close(self, error: Exception) -> None:
        """Fail all pending reads with `error`."""
        waiters = [*self._new, *(waiter for _, waiter in self._confirmed + self._confirmed_urgent)]
        for read in self._rounds.values():
            waiters.extend(read.waiters)
        for waiter in waiters:
            if not waiter.done():
                waiter.set_exception(error)
                waiter.exception()


def _wake(readers: list[tuple[int, asyncio.Future[int]]], reached_index: int) -> list[tuple[int, asyncio.Future[int]]]:
    """Wake the readers whose read index is at or below `reached_index`, and return the others."""
    still = []
    for index, waiter in readers:
        if index > reached_index:
            still.append((index, waiter))
        elif not waiter.done():
            waiter.set_result(index)
    return still
