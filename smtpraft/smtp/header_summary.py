"""Reads the `HeaderSummary` of a message, which the history keeps so that people and programs can find their mail.

    From: "Shop" <billing@example.com>       billing@example.com
    Idempotency-Key: invoice-7; any-text     invoice-7
    Subject: =?utf-8?q?Gr=C3=BC=C3=9Fe?=     these bytes; the API decodes them

A sender chooses all of it, so it must grant nothing.
"""

from __future__ import annotations

import re
from typing import Final

from smtpraft.protocols.dkim.addresses import UnclearAuthor, authors_of
from smtpraft.protocols.mail.header import COLON, VALUE
from smtpraft.protocols.mail.repeatkey import normal_key
from smtpraft.spool.types import SUBJECT_BYTES_MAX, HeaderSummary

PLAIN_FROM_BYTES_MAX: Final = 300  # below the limit of an address, which `_PLAIN_FROM` therefore need not check

_FROM: Final = re.compile(rb"\nfrom%b(%b)" % (COLON, VALUE))
_KEY: Final = re.compile(rb"\nidempotency-key%b(%b)" % (COLON, VALUE))
_SUBJECT: Final = re.compile(rb"\nsubject%b(%b)" % (COLON, VALUE))
_BLANKS: Final = b" \t\r\n"
_ADDRESS: Final = rb"([\w.+=-]++@[\w.+=-]++)"
# Nearly all mail has one of these two forms, and `authors_of` takes ten times as long.
_PLAIN_FROM: Final = re.compile(rb'(?>"[^"\\]*+"|[^"(<@])*+<%b>|%b' % (_ADDRESS, _ADDRESS))


def summary_of(section: bytes, *, with_key: bool, with_subject: bool) -> HeaderSummary:
    """Return the summary of a header section. It takes linear time."""
    lowered = b"\n" + section.lower()
    author = _FROM.search(lowered)
    is_only_author = author is not None and _FROM.search(lowered, author.end()) is None
    return HeaderSummary(
        header_from=_first_address(_value(section, author)) if is_only_author else "",
        key=normal_key(_unfolded(_value(section, key))) if with_key and (key := _KEY.search(lowered)) else "",
        subject=_unfolded(_value(section, _SUBJECT.search(lowered)))[:SUBJECT_BYTES_MAX] if with_subject else b"",
    )


def _value(section: bytes, field: re.Match[bytes] | None) -> bytes:
    """Return the value of a field as it is written. `field` was found in the lowered section, behind an added LF."""
    return section[field.start(1) - 1 : field.end(1) - 1] if field else b""


def _first_address(value: bytes) -> str:
    """Return the first address in the value of a `From:` field, or "" if that is unclear."""
    if len(value) <= PLAIN_FROM_BYTES_MAX and (plain := _PLAIN_FROM.fullmatch(value.strip(_BLANKS))):
        return (plain[1] or plain[2]).decode()
    try:
        return authors_of(b"From:%b\n" % value)[0]
    except UnclearAuthor:
        return ""


def _unfolded(value: bytes) -> bytes:
    return value.replace(b"\r\n", b"").strip(_BLANKS)
