"""The node's lease, as delivery sees it: the right to work on the messages that the node owns."""

from __future__ import annotations

from typing import Final, Protocol

from smtpraft.types import NodeId

LEASE_MARGIN_S: Final = 0.1  # nothing is begun in the last moments of a lease
LEASE_POLL_S: Final = 0.05


class LeaseHolder(Protocol):
    """What delivery needs of the node."""

    @property
    def node_id(self) -> NodeId: ...

    def lease_valid(self, margin_s: float = 0.0) -> bool:
        """True if this node may work on what it owns for at least `margin_s` more. Any thread may ask."""

    def in_contact(self) -> bool:
        """Return whether a majority is in reach, so that a result can be recorded. Any thread may ask."""
