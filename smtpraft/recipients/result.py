"""What is known of an address, before mail for it is taken."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

import msgspec

from smtpraft.mail.mailbox import split
from smtpraft.spool.types import Forwarded


class RecipientAnswer(msgspec.Struct, array_like=True, frozen=True):
    """Where mail for an address goes."""

    refusal: str = ""
    """The reply to its RCPT, if no mail for it is taken: `550 5.1.1 Error: …`."""
    addresses: tuple[str, ...] = ()
    """Whom it reaches: the address itself, or those that its alias stands for.

    With a refusal that is for now (4yz): whom to take it for from clients of our own, for devices do not come again. If
    it cannot be delivered, the notification stays in the house.
    """
    sender: str = ""
    """Who the sender is for recipients outside the domains served here; empty: the sender of MAIL."""


def forwarded(sender: str, recipients: Sequence[str], serves: Callable[[str], bool]) -> Forwarded | None:
    """Return what the envelope says of mail that leaves with `sender`: the `RecipientAnswer.sender` of its recipients.

    `serves` tells whether a domain is served here.
    """
    if not sender:
        return None
    away = tuple([place for place, address in enumerate(recipients) if not serves(split(address)[1])])
    return Forwarded(sender, away) if away else None


class Recipients(Protocol):
    """What knows the addresses of the domains served here."""

    @property
    def is_needed(self) -> bool:
        """False: every address is taken as it is, so `find` need not be asked."""

    def is_plain_mailbox(self, address: str) -> bool:
        """True if `find` would answer at once with this very address, for any sender. False also if in doubt.

        It asks nobody and changes nothing.
        """

    def find(self, address: str, sender: str, found: Callable[[RecipientAnswer], None]) -> None:
        """Look up an address of a domain served here, for mail of `sender` ("" for the null reverse-path).

        `found` is called once, on the loop, perhaps before this returns.
        """

    def may_send_as(self, user: str, address: str, found: Callable[[bool | None], None]) -> None:
        """Find out whether `user`, who has logged in, may send as `address`. As `find`; None: nobody can say now."""
