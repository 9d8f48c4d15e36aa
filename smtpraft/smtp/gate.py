"""The node's gate (`node.gate`) as the sessions of one process see it."""

from __future__ import annotations

from enum import IntEnum


class GateState(IntEnum):
    """Whether the node's settings are known to be the newest."""

    OPEN = 0
    PAUSED = 1
    """Newer settings are expected in a moment. Clients wait for them."""
    CLOSED = 2
    """Clients are told to try again later."""
