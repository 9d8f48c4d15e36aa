"""The result of asking a mail store about an address. Delivery produces it, and the recipient lookup uses it."""

from __future__ import annotations

from enum import Enum, auto


class MailboxState(Enum):
    """What a mail store would do with mail for an address."""

    EXISTS = auto()
    """It accepts the mail, now or after a retry."""
    MISSING = auto()
    FULL = auto()
    """The mailbox is over its quota, and the store refuses its mail permanently."""
    DISABLED = auto()
    UNKNOWN = auto()
    """The store is down or slow, or reports a temporary error."""
