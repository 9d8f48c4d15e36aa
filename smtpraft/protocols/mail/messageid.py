"""Reads the `Message-ID:` field (RFC 5322 §3.6.4), for the log and the history.

The id is only compared and shown, so any value counts. Its normal form has angle brackets, and no white space.
"""

from __future__ import annotations

import re
from typing import Final

from smtpraft.protocols.mail.header import COLON, VALUE

ID_BYTES_MAX: Final = 500  # twice what news allows (RFC 5536 §3.1.3); a longer id is cut
_VALUE_BYTES_READ: Final = 2000
_FIELD: Final = re.compile(rb"\nmessage-id%b(%b)" % (COLON, VALUE))


def find_message_id(section: bytes) -> str:
    """Return the first Message-ID of a header section in its normal form, or "" if there is none."""
    found = _FIELD.search(b"\n" + section.lower())
    if found is None:
        return ""
    start, end = found.start(1) - 1, found.end(1) - 1
    return _normal(section[start : min(end, start + _VALUE_BYTES_READ)])


def normal_message_id(text: str) -> str:
    """Return the normal form of a Message-ID that a person typed, with or without angle brackets."""
    return _normal(text.encode("utf-8", "replace")[:_VALUE_BYTES_READ])


def _normal(value: bytes) -> str:
    before, bracket, rest = value.partition(b"<")
    inner = b"".join((rest.partition(b">")[0] if bracket else before).split())
    return f"<{inner[: ID_BYTES_MAX - 2].decode('utf-8', 'ignore')}>" if inner else ""
