"""The node's gate (`settings.gate`) as the sessions of one process see it.

EHLO, AUTH, MAIL and the final dot depend on the settings, so they wait during a pause. While the gate is not open, no
mail is accepted, and none is refused for good. Commands do not wait at a node that refuses mail anyway.
"""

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

    @property
    def open_until(self) -> float:
        """The monotonic time before which mail may pass."""
        if self.state is not GateState.OPEN:
            return -math.inf
        return self.valid_until if self.has_document else math.inf


class SessionGate:
    """The newest `GateView`, and the sessions that wait for the end of a pause."""

    def __init__(self, clock: Callable[[], float], node_refusal: Callable[[], str]) -> None:
        """`node_refusal` returns the reply of a node without a majority or without disk space, else ""."""
        self.view = GateView()
        self._open_until = self.view.open_until
        self._node_refusal = node_refusal
        self._clock = clock
        self._waiting: list[tuple[Callable[[None], None], bool]] = []
        self._timer: asyncio.TimerHandle | None = None

    @property
    def is_open(self) -> bool:
        """True if mail may pass."""
        return self._clock() < self._open_until

    @property
    def allows_login(self) -> bool:
        """True if a password may be checked. A node that runs from its files needs no majority for that."""
        return self.is_open or (not self.view.has_document and bool(self._node_refusal()))

    def refusal(self) -> str:
        """Return the reply to mail while the gate is not open."""
        return self._node_refusal() or NOT_CURRENT

    def holds(self, is_message: bool = False) -> bool:
        """True if a command, or a complete message, should wait."""
        return not self.is_open and self.view.state is not GateState.CLOSED and (is_message or not self._node_refusal())

    def use(self, view: GateView) -> None:
        """Follow the node. Waiting sessions continue in the next pass of the loop."""
        self.view = view
        self._open_until = view.open_until
        waiting, self._waiting = self._waiting, []
        for go_on, is_message in waiting:
            if self.holds(is_message):
                self._waiting.append((go_on, is_message))
            else:  # another pause may begin before the next pass
                asyncio.get_running_loop().call_soon(self.wait, go_on, is_message)
        if self._timer is not None and not self._waiting:
            self._timer.cancel()
            self._timer = None

    def wait(self, go_on: Callable[[None], None], is_message: bool = False) -> None:
        """Call `go_on` once `holds` is false: after `PAUSE_S` at most, even if the node says nothing."""
        if not self.holds(is_message):
            go_on(None)
            return
        self._waiting.append((go_on, is_message))
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(PAUSE_S, self._end_pause)

    def _end_pause(self) -> None:
        self.use(msgspec.structs.replace(self.view, state=GateState.CLOSED))
