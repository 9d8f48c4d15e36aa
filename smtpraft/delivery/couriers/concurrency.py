"""Decides when a domain gets more connections: only for mail that has waited while a session was open.

A new connection costs five or six round trips and a TLS handshake, and an open connection sends a message in one or two
round trips. If every waiting message got its own connection, a backlog would cause handshakes, and the handshakes would
cause more backlog.

This applies only to `mx:` routes. Other routes have few destinations, so their connections stay open and are set up
only once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from smtpraft.delivery.schedule.destination import DestinationQueue

WAIT_S: Final = 0.25  # about what it takes to open a session across a continent


class ConnectionGrowth:
    """Finds the jobs that have waited `WAIT_S`, with one timer for each domain that has a backlog.

    The timer notes how many jobs are due. Those that have not been taken when it fires are overdue. A job that becomes
    due in between counts for the next timer, so it waits up to twice as long.
    """

    def __init__(self, kick: Callable[[DestinationQueue], None]) -> None:
        """`kick` is called when a destination may have overdue jobs."""
        self._kick = kick
        self._timers: dict[DestinationQueue, asyncio.TimerHandle] = {}

    def couriers_wanted(self, queue: DestinationQueue, due: int) -> int:
        """Return how many couriers to start for `due` jobs that no idle courier takes."""
        if not queue.destination.mx or not queue.connections or queue.couriers.running <= queue.couriers.fallbacks:
            return due
        ready = queue.ready
        overdue = min(due, max(0, queue.couriers.overdue_mark - ready.popped))
        if overdue < due and queue not in self._timers:
            mark = ready.popped + len(ready)
            self._timers[queue] = asyncio.get_running_loop().call_later(WAIT_S, self._on_timer, queue, mark)
        return overdue

    def close(self) -> None:
        """Cancel the timers."""
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()

    def _on_timer(self, queue: DestinationQueue, mark: int) -> None:
        del self._timers[queue]
        queue.couriers.overdue_mark = mark
        self._kick(queue)
