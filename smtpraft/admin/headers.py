"""Formats a message's header for display: unfolds the fields and decodes encoded words (RFC 2047).

It takes linear time on any input. The standard library's decoder takes quadratic time, in a single call that blocks all
other threads.
"""

from __future__ import annotations

import binascii
import codecs
import re
from typing import Final

from smtpraft.mail import header

FIELDS_MAX: Final = 200
CHARSETS_MAX: Final = 16  # per message; words in further charsets are shown undecoded

# No part of a word may contain "?", so matching an unterminated word stops at the next "?".
_WORD: Final = re.compile(rb"=\?([^?*\s]{1,64})(?:\*[^?\s]{0,64})?\?([BbQq])\?([^?]*)\?=")
_SLOW: Final = frozenset({"idna", "punycode", "raw-unicode-escape", "unicode-escape", "undefined"})
"""Python codecs that mail never uses. Some of them take quadratic time."""


def readable_fields(block: bytes) -> list[list[str]]:
    """Return [name, value] of the fields in a header section, in order, up to `FIELDS_MAX`."""
    fields: list[tuple[bytes, list[bytes]]] = []
    for field in header.fields(block + b"\r\n"):
        line, _, continuation = field.partition(b"\r\n")
        name, colon, value = line.partition(b":")
        if colon and not line.startswith((b" ", b"\t")):
            if len(fields) == FIELDS_MAX:
                break
            fields.append((name.rstrip(), [value.lstrip()]))
        if fields:
            fields[-1][1].append(continuation.replace(b"\r\n", b""))  # unfolded (RFC 5322 §2.2.3)
    charsets: dict[bytes, str | None] = {}
    return [[_plain(name), _decoded(b"".join(lines), charsets)] for name, lines in fields]


def _decoded(value: bytes, charsets: dict[bytes, str | None]) -> str:
    """Return `value` with its encoded words decoded. A word that cannot be decoded is left unchanged."""
    texts: list[str] = []
    run: list[bytes] = []  # adjacent words in one charset: some senders split a character across two
    run_charset: str | None = None
    end = 0
    for word in _WORD.finditer(value):
        charset = _charset(word[1], charsets)
        content = _content(word) if charset is not None else None
        if content is None:
            continue
        between = value[end : word.start()]
        if run_charset is None or between.strip() or charset != run_charset:
            if run_charset is not None:
                texts.append(b"".join(run).decode(run_charset, "replace"))
                between = between if between.strip() else b""  # RFC 2047 §6.2: space between words is not shown
            texts.append(_plain(between))
            run.clear()
        run.append(content)
        run_charset = charset
        end = word.end()
    if run_charset is not None:
        texts.append(b"".join(run).decode(run_charset, "replace"))
    texts.append(_plain(value[end:]))
    return "".join(texts).encode("utf-8", "replace").decode()


def _content(word: re.Match[bytes]) -> bytes | None:
    try:
        if word[2] in b"Bb":
            return binascii.a2b_base64(word[3] + b"==")
        return binascii.a2b_qp(word[3], header=True)
    except binascii.Error:
        return None


def _charset(name: bytes, known: dict[bytes, str | None]) -> str | None:
    """Return the codec for a charset name, or None if it is unknown, unsafe or over `CHARSETS_MAX`."""
    name = name.lower()
    if name not in known:
        if len(known) == CHARSETS_MAX:
            return None
        try:
            codec = codecs.lookup(name.decode("ascii"))
            b"a".decode(codec.name, "replace")  # raises LookupError for a non-text codec such as `hex`
            known[name] = None if codec.name.replace("_", "-") in _SLOW else codec.name
        except (LookupError, UnicodeError, ValueError):
            known[name] = None
    return known[name]


def _plain(text: bytes) -> str:
    return text.decode("utf-8", "replace")
