"""What the API shows of a message's header: the address in `From:`, the key against repeats, and the subject."""

from __future__ import annotations

import re
from typing import Final

from msgspec import Struct

from smtpraft.admin.views import HeaderFrom, Key, Subject
from smtpraft.protocols.mail.words import decoded
from smtpraft.spool.types import SUBJECT_BYTES_MAX, HeaderSummary

_CUT_WORD: Final = re.compile(rb"(?:(?<!\S)|(?<=\?=))=(?:\?[^?\s]*+(?:\?(?:([BbQq])(?:\?([^?]*+)\??)?)?)?)?\Z")
_CUT_ESCAPE: Final = re.compile(rb"=[0-9A-Fa-f]?\Z")


class SummaryView(Struct, kw_only=True):
    """The fields that the history has of a message's header."""

    header_from: HeaderFrom = None
    key: Key = None
    subject: Subject = None


def summary_view(summary: HeaderSummary, *, sees_subjects: bool) -> SummaryView:
    """Return what a caller may see of `summary`."""
    subject = subject_text(summary.subject) if sees_subjects else ""
    return SummaryView(header_from=summary.header_from or None, key=summary.key or None, subject=subject or None)


def subject_text(subject: bytes) -> str:
    """Return `HeaderSummary.subject` as text. One that has reached the limit ends with "…"."""
    if len(subject) < SUBJECT_BYTES_MAX:
        return decoded(subject)
    return decoded(_with_whole_words(subject)).rstrip("\ufffd ") + "…"


def _with_whole_words(subject: bytes) -> bytes:
    """End the encoded word (RFC 2047) that the limit has cut, or drop it if it has no text yet."""
    cut = _CUT_WORD.search(subject)
    if cut is None:
        return subject
    encoding, text = cut.groups()
    if not text:
        return subject[: cut.start()]
    whole = text[: len(text) // 4 * 4] if encoding in b"Bb" else _CUT_ESCAPE.sub(b"", text)
    return subject[: cut.start(2)] + whole + b"?="
