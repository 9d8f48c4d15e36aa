"""Looks up the recipients of a notification as for submitted mail: aliases, `+tag` and catch-all apply."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from smtpraft.mail.mailbox import canonical_address, split
from smtpraft.recipients.expansion import without_tag
from smtpraft.recipients.lookup import UNSURE, AddressBook
from smtpraft.recipients.result import RecipientAnswer, Recipients
from smtpraft.spool.queue import ADDRESSED_NOTICES


class NoticeRecipients:
    """Its method `find` is a `delivery.interfaces.FindRecipients`."""

    def __init__(self, recipients: Recipients, book: AddressBook, *, level: Callable[[], int]) -> None:
        """`level` returns the cluster's level."""
        self._recipients = recipients
        self._book = book
        self._level = level

    def find(self, address: str, found: Callable[[Sequence[str] | None], None]) -> None:
        """Call `found` with the final recipients, with () for `address` itself, or with None on a temporary failure."""
        if self._book.serves(split(address)[1]) and self._recipients.is_needed and self._level() >= ADDRESSED_NOTICES:
            self._recipients.find(address, "", lambda answer: found(self._recipients_of(address, answer)))
        else:
            found(())

    def _recipients_of(self, address: str, answer: RecipientAnswer) -> Sequence[str] | None:
        if not answer.addresses:
            return () if answer.refusal.startswith("5") else None  # delivery will log the dead letter
        if answer.refusal == UNSURE and self._has_fallback(address):
            return None
        return () if answer.addresses == (address,) else answer.addresses

    def _has_fallback(self, address: str) -> bool:
        """True if mail for `address` goes elsewhere in case the mail store has no such mailbox."""
        key = canonical_address(address)
        return without_tag(key) != key or f"@{key.rpartition('@')[2]}" in self._book.aliases
