"""The leader's test of whether the link to a follower carries bulk data in both directions. No I/O.

Heartbeats are small, so they pass a link with a wrong MTU, or a very slow one, while entries do not. A missing
acknowledgement proves nothing either: at 2 Mbit/s, one entry can take 4 s. So the test counts bytes. A direction that
is too quiet gets padding, because otherwise an idle direction could not be told from a broken one.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import inf

from smtpraft.cluster.network.progress import PADDING_BYTES


@dataclass(slots=True)
class Direction:
    """The bulk data that has arrived in one direction since the test began."""

    first_bytes: int | None = None
    passed: bool = False
    padded_at: float = -inf

    def count(self, total_bytes: int) -> None:
        """Take the receiver's counter. The first call sets the starting point."""
        if self.first_bytes is None or total_bytes < self.first_bytes:  # a counter starts anew with its process
            self.first_bytes = total_bytes
        self.passed |= total_bytes - self.first_bytes >= PADDING_BYTES

    def take_padding(self, now: float, interval_s: float) -> bool:
        """True if padding must be sent: once in `interval_s`, because it may be lost with its connection.

        Padding that arrived before the starting point would not count.
        """
        if self.passed or now - self.padded_at < interval_s or self.first_bytes is None:
            return False
        self.padded_at = now
        return True


class LinkTest:
    """One test of the link to one follower."""

    def __init__(self) -> None:
        self.outward = Direction()
        self.inward = Direction()

    @property
    def passed(self) -> bool:
        """True if both directions have carried `PADDING_BYTES`."""
        return self.outward.passed and self.inward.passed
