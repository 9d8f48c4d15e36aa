"""Finds the author's domain in the `From:` field (RFC 5322 §3.6.2). It is lenient, so that odd relay mail is signed.

From: "Doe, Jane" <jane@Example.ORG>            example.org
From: jane@example.org (Jane @ home)            example.org
From: Jane <jane@example.org>, joe@example.net  example.org: the first author's
"""

from __future__ import annotations

import re
from functools import lru_cache
from itertools import islice
from typing import Final

from smtpraft.protocols.mail.header import COLON, SECTION_BYTES_MAX, SECTION_LINES_MAX, VALUE, tokens
from smtpraft.protocols.mail.mailbox import canonical_domain

FIELD_BYTES_MAX: Final = 4096  # limits `From:`, which is parsed on the event loop
FIELDS_CACHED_MAX: Final = 128  # each message's field is needed several times, and authors repeat

_FROM: Final = re.compile(rb"\nfrom%b(%b)" % (COLON, VALUE), re.IGNORECASE)
_TOKEN: Final = re.compile(r'"(?>[^"\\]|\\.)*+"?|\\.?|[(<>,]|[^"\\(<>,]+', re.DOTALL)
_DOMAIN: Final = re.compile(r"\s*([^\s<>,;:]+)")


def author_domain(header: bytes) -> str:
    """Return the author's domain in canonical form.

    Return "" unless the header has exactly one `From:` field, and both are within their limits.
    """
    if len(header) >= SECTION_BYTES_MAX or header.count(b"\n") > SECTION_LINES_MAX:
        return ""
    fields = list(islice(_FROM.finditer(b"\n" + header), 2))
    if len(fields) != 1 or len(fields[0][1]) > FIELD_BYTES_MAX:
        return ""
    return _domain_in(fields[0][1])


@lru_cache(FIELDS_CACHED_MAX)
def _domain_in(value: bytes) -> str:
    return domain_of(value.decode("utf-8", "replace"))


def domain_of(value: str) -> str:
    """Return the domain of the first address in the value of a `From:` field; "" if there is none."""
    text = ""  # the candidate address, without quoted strings and comments
    for word in tokens(value, _TOKEN):
        if word == "<":
            text = ""  # the text so far was a display name
        elif word in (">", ",") and "@" in text:
            break
        elif word and word[0] not in '("\\':
            text += word
    domain = _DOMAIN.match(text.rpartition("@")[2]) if "@" in text else None
    return canonical_domain(domain[1]) if domain else ""
