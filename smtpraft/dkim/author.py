"""Whose mail a message is: the domain of the address in its `From:` field (RFC 5322 §3.6.2).

From: "Doe, Jane" <jane@Example.ORG>            example.org
From: jane@example.org (Jane @ home)            example.org
From: Jane <jane@example.org>, joe@example.net  example.org: the first author's
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import islice
from typing import Final

from smtpraft.mail.mailbox import canonical_domain

HEADER_BYTES_MAX: Final = 1024 * 1024  # delivery takes a longer header for text
HEADER_LINES_MAX: Final = 10_000  # likewise
FIELD_BYTES_MAX: Final = 4096  # of `From:`; it is read on the event loop

_FROM: Final = re.compile(rb"\nfrom[ \t]*+:([^\n]*+(?:\n[ \t][^\n]*+)*)", re.IGNORECASE)
_TOKEN: Final = re.compile(r'"(?:[^"\\]|\\.)*+"?|\\.?|[(<>,]|[^"\\(<>,]+', re.DOTALL)
_IN_COMMENT: Final = re.compile(r"\\.?|[()]|[^\\()]+", re.DOTALL)
_DOMAIN: Final = re.compile(r"\s*([^\s<>,;:]+)")


def author_domain(header: bytes) -> str:
    """Return the author's domain in canonical form.

    "" if the header has no `From:` field or several, or if header or field is beyond its limit.
    """
    if header.count(b"\n") > HEADER_LINES_MAX:
        return ""
    fields = list(islice(_FROM.finditer(b"\n" + header), 2))
    if len(fields) != 1 or len(fields[0][1]) > FIELD_BYTES_MAX:
        return ""
    return domain_of(fields[0][1].decode("utf-8", "replace"))


def domain_of(value: str) -> str:
    """Return the domain of the first address in the value of a `From:` field; "" if there is none."""
    depth = at = 0
    text = ""  # what may be an address: no name in quotes, no comment
    while at < len(value):
        found = (_IN_COMMENT if depth else _TOKEN).match(value, at)
        assert found is not None
        at, word = found.end(), found[0]
        if depth or word == "(":
            depth += (word == "(") - (word == ")")
        elif word == "<":
            text = ""  # it was a name
        elif word in (">", ",") and "@" in text:
            break
        elif word[0] not in '"\\':
            text += word
    domain = _DOMAIN.match(text.rpartition("@")[2]) if "@" in text else None
    return canonical_domain(domain[1]) if domain else ""


def header_of(blocks: Sequence[bytes]) -> tuple[bytes, int, int]:
    """Return the header of a message, and where its text begins: in which block, at which octet of it.

    The header ends with the line end of its last field. One of more than 1 MiB is cut there.
    """
    joined = b""
    for number, block in enumerate(blocks):
        before = len(joined)
        joined = joined + block if joined else block
        end = 0 if joined.startswith(b"\r\n") else joined.find(b"\r\n\r\n", max(0, before - 3), HEADER_BYTES_MAX) + 2
        if end != 1:
            return joined[:end], number, end + 2 - before
        if len(joined) > HEADER_BYTES_MAX:
            break
    return joined[:HEADER_BYTES_MAX], len(blocks), 0
