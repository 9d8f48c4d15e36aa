"""Why a message is held, and which release may free it.

A release by domain or filter is everyday work, and must not deliver viruses or what a thief has sent. So it frees only
what an operator has held, unless its filter names the other reason. A release by ids, or of all messages, frees any.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from smtpraft.spool.message import HELD_AS_POISON
from smtpraft.spool.types import QUARANTINE_STATUS

HOLD_REASONS: Final = ("operator", "quarantined", "poison", "disabled")

IS_QUARANTINED: Final = (
    "(held = 1 AND EXISTS (SELECT 1 FROM recipients WHERE message = id AND ordinal = 0 AND state = 0"  # noqa: S608
    f" AND last_status = '{QUARANTINE_STATUS}'))"
)
"""`MessageInfo.is_quarantined` in SQL, for a row of `messages`."""


def hold_reason(held: int, is_quarantined: bool, user: str, disabled_logins: Collection[str]) -> str | None:
    """Return one of `HOLD_REASONS` for a row of `messages`, or None if the message is not held."""
    if not held:
        return None
    if held == HELD_AS_POISON:
        return "poison"
    return "quarantined" if is_quarantined else "disabled" if user in disabled_logins else "operator"


def stays_held(reason: str | None, *, state: str, user: str) -> bool:
    """True if a release skips a message that is held for `reason`. `state` and `user` are those of its filter."""
    return not user if reason == "disabled" else reason not in (None, "operator", state)
