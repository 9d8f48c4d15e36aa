"""What the rules and the metrics need to know of mail that has failed together with its notification."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from smtpraft.spool.types import Loss

LOSS_S: Final = 3600  # mail that is gone stays a trouble for this long


class FailedMail(NamedTuple):
    """A number of messages, and the reply that the last of them got."""

    messages: int = 0
    reply: str = ""


class Losses(NamedTuple):
    """`dropped` and `of_strangers` are totals since the cluster began; 0 unless they have grown within `LOSS_S`."""

    kept: FailedMail = FailedMail()
    """Mail of users and trusted clients that is on hold."""
    dropped: FailedMail = FailedMail()
    """Kept mail that was deleted, after its time or to make room."""
    of_strangers: FailedMail = FailedMail()


def current_losses(counts: Mapping[str, int], newest: Mapping[str, Loss], now_ms: int) -> Losses:
    """Return the losses that are troubles now. The arguments are those of `SpoolClient`: `newest` is its `losses`."""

    def recent(name: str) -> FailedMail:
        loss = newest.get(name)
        is_recent = loss is not None and now_ms - loss.at_ms < LOSS_S * 1000
        return FailedMail(counts.get(name, 0), loss.reply) if loss and is_recent else FailedMail()

    kept = FailedMail(counts.get("kept", 0), newest["kept"].reply if "kept" in newest else "")
    return Losses(kept, recent("kept_dropped"), recent("lost"))
