"""The node's gate (`node.gate`) as the sessions of one process see it.

EHLO, AUTH, MAIL and the final dot depend on the settings, so they wait during a pause. While the gate is not open, no
mail is accepted, and none is refused for good.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from enum import IntEnum
from typing import Final

import msgspec

PAUSE_S: Final = 5.0  # servers wait five minutes for the reply to MAIL (RFC 5321 §4.5.3.2.2), libraries often 10 s
NOT_CURRENT: Final = "451 4.3.5 Error: this node does not use the newest settings of its cluster, try again later"
SUPERSEDED: Final = "451 4.3.5 Error: the settings have changed during this message, try again"


class GateState(IntEnum):
    """Whether the node's settings are known to be the newest."""

    OPEN = 0
    PAUSED = 1
    """Newer settings are expected in a moment. Clients wait for them."""
    CLOSED = 2
    """Clients are told to try again later."""


class GateView(msgspec.Struct, array_like=True, frozen=True):
    """What a node tells its SMTP servers about its gate."""

    state: GateState = GateState.OPEN
    has_document: bool = False
    valid_until: float = math.inf
    """The monotonic time at which an open gate pauses by itself: a node that stands still cannot close it."""

    @property
    def is_in_use(self) -> bool:
        """True unless the node runs from its files, and mail need not look at the gate."""
        return self.has_document or self.state is not GateState.OPEN

    def is_open(self, now: float) -> bool:
        """True if mail may pass at the monotonic time `now`."""
        return self.state is GateState.OPEN and (not self.has_document or now < self.valid_until)


class SessionGate:
    """The newest `GateView`, and the sessions that wait for the end of a pause."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self.view = GateView()
        self._clock = clock
        self._waiting: list[Callable[[None], None]] = []
        self._timer: asyncio.TimerHandle | None = None

    @property
    def is_open(self) -> bool:
        """True if mail may pass."""
        return self.view.is_open(self._clock())

    @property
    def is_paused(self) -> bool:
        """True if clients should wait."""
        return self.view.state is not GateState.CLOSED and not self.is_open

    def use(self, view: GateView) -> None:
        """Follow the node. Waiting sessions continue in the next pass of the loop."""
        self.view = view
        if self._timer is None or self.is_paused:
            return
        self._timer.cancel()
        self._timer = None
        waiting, self._waiting = self._waiting, []
        for go_on in waiting:
            asyncio.get_running_loop().call_soon(self.wait, go_on)  # another pause may have begun by then

    def wait(self, go_on: Callable[[None], None]) -> None:
        """Call `go_on` once there is no pause. One ends after `PAUSE_S` at most, even if the node says nothing."""
        if not self.is_paused:
            go_on(None)
            return
        self._waiting.append(go_on)
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(PAUSE_S, self._end_pause)

    def _end_pause(self) -> None:
        self.use(msgspec.structs.replace(self.view, state=GateState.CLOSED))
