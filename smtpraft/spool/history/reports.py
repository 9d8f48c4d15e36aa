"""Compares a late bounce or a complaint with the message that its return path names.

A report is a stranger's text, and the node that accepts it does not ask the history (`smtp/checks/reports.py`). So it
is compared with the original's acceptance whenever it is read. The result depends on these two records alone, and is
the same on every node. Without the acceptance, a report is no event.

Invariant: a report counts only for recipients of the original, and its text is shown only for those.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from smtpraft.protocols.mail.mailbox import canonical_address
from smtpraft.protocols.mail.reports import BOUNCED, COMPLAINED, UNCLEAR
from smtpraft.spool.commands import MarkedAcceptHeader
from smtpraft.spool.types import MailReport

REPORT_KINDS: Final = (BOUNCED, COMPLAINED, UNCLEAR)
_DELAYS_S: Final = range(-1, 120)
"""How much later than the log a return path may date the acceptance. Delivery can begin before the entry is applied,
and then has only the time at which its node learnt of the commit."""


class Linked(NamedTuple):
    """What a report means for its original."""

    what: str
    ordinals: tuple[int, ...]
    """The recipients that it is about; none if that is unknown."""
    status: str = ""
    reply: str = ""


def linked(report: MailReport, header: MarkedAcceptHeader, accepted_ms: int) -> Linked | None:
    """Return what `report` means for the message that has its number; None if it is about one of another log."""
    original = report.original
    is_same_sender = canonical_address(original.sender) == canonical_address(header.sender)
    if not is_same_sender or original.accepted_s - accepted_ms // 1000 not in _DELAYS_S:
        return None
    known = {canonical_address(address): ordinal for ordinal, address in enumerate(header.recipients)}
    named = {
        known.get(canonical_address(final), known.get(canonical_address(given))) for final, given in report.recipients
    }
    if ordinals := sorted(each for each in named if each is not None):
        return Linked(report.what, tuple(ordinals), report.status, report.reply)
    if len(header.recipients) == 1:  # it was forwarded, or the report hides the address
        return Linked(report.what, (0,), report.status, report.reply)
    if report.what != COMPLAINED:
        return Linked(UNCLEAR, ())
    copy_count = 0 if header.provenance is None else len(header.provenance.copies)
    return Linked(COMPLAINED, (0,) if len(header.recipients) - copy_count == 1 else ())  # an archive does not complain


def failed_address(report: MailReport, header: MarkedAcceptHeader) -> str:
    """Return the message's one recipient if a bounce says that this very address has failed, else "".

    `Original-Recipient` does not count: one dead member would stand for a whole alias. Hidden copies, which are the
    last recipients, do not count either.
    """
    copy_count = 0 if header.provenance is None else len(header.provenance.copies)
    if report.what != BOUNCED or len(header.recipients) - copy_count != 1:
        return ""
    address = header.recipients[0]
    is_final = any(canonical_address(final) == canonical_address(address) for final, _ in report.recipients)
    return address if is_final else ""
