"""Says which recipients are suppressed, and which replies prove that an address is dead. No state.

Suppressed recipients fail in an attempt of their own, without a connection. So their outcome and their notification
concern no other recipient, and the others stay due. Such a failure says nothing about the route, and its message is
not kept: a release would only fail again.
"""

from __future__ import annotations

from typing import Final, Protocol

from smtpraft.delivery.attempt import RCPT, DeliveryStatus, RecipientResult, failed
from smtpraft.delivery.smtp import providers
from smtpraft.spool.ends import SUPPRESSED_REPLY
from smtpraft.spool.types import MessageInfo, Recipient

DEAD_STATUSES: Final = ("5.1.1", "5.1.10")  # RFC 3463: bad mailbox; RFC 7505: null MX, and Microsoft's unknown user
SUPPRESSED: Final = failed("5.1.1", SUPPRESSED_REPLY, "suppression")


class SuppressionList(Protocol):
    """What delivery needs of `policy.rules.suppression.Suppression`."""

    is_on: bool

    def has(self, address: str) -> bool:
        """True if the list has `address` or its domain."""

    def add(self, address: str, status: str, reply: str, queue_id: str) -> None:
        """Begin to add a recipient whose failure is committed."""


def suppressed_among(
    recipients: tuple[Recipient, ...], info: MessageInfo, addresses: SuppressionList
) -> tuple[Recipient, ...]:
    """Return the listed `recipients` of an own message. Our notifications and hidden copies are never suppressed."""
    listed = []
    for recipient in recipients:
        if addresses.has(recipient.address):
            listed.append(recipient)  # noqa: PERF401 - this runs for every message, and a comprehension is a call
    if not listed or info.is_bounce:
        return ()
    copies = frozenset(() if info.provenance is None else info.provenance.copies)
    return tuple(each for each in listed if each.ordinal not in copies)


def is_dead(answer: RecipientResult) -> bool:
    """True if a server has replied to RCPT that the address does not exist."""
    is_refusal = answer.verdict is DeliveryStatus.FAILED and answer.code >= 500 and answer.command == RCPT
    return is_refusal and means_dead(answer.status, answer.text)


def means_dead(status: str, reply: str) -> bool:
    """True if a failure says that the recipient's address does not exist.

    Some servers use the same statuses for an unknown sender, or for a domain that they do not serve yet.
    """
    return status in DEAD_STATUSES and not (providers.SENDER.search(reply) or providers.RELAYING_DENIED.search(reply))
