"""CRLF for texts whose lines end otherwise: what `sendmail` reads, and what clients of the own network send after DATA.

LF ends a line, with CRs before it or without. A CR elsewhere becomes a space: programs draw progress bars with it, and
as a line's end it would let text that was checked for LF alone add a header field.
"""

from __future__ import annotations

import re
from typing import Final

_PIECE_BYTES: Final = 64 * 1024  # a substitution takes some 200 bytes of memory for each match
_NOT_CR: Final = re.compile(rb"[^\r]")
_STRAY: Final = re.compile(rb"\r(?<!\r\r)\r*+(?!\n)")  # tried once for each run of CRs, not from each CR of it
_REVERSED: Final = re.compile(rb"(?<=\n)\r++(?!\n)")
_LINE_END: Final = re.compile(rb"\r*+\n")
# A dot that begins a line was added by the client, if it ended the line before with CRLF (RFC 5321 §4.5.2). After LF
# alone some programs add one to each dot, others never: two dots are taken for one, one dot for itself.
_LINE_END_AND_DOT: Final = re.compile(rb"\r++\n\.?|\n(?:\.(?=\.))?")


def crlf(text: bytes) -> bytes:
    """Return `text` with CRLF at the end of every line, and no other CR or LF.

    LF and CR in the wrong order end a line too: a blank in the place of that CR would join a field to the last one.
    """
    pieces: list[bytes] = []
    start = 0
    while start < len(text):
        last = _NOT_CR.search(text, start + _PIECE_BYTES)
        end = last.end() if last else len(text)
        before = b"\n" if text.endswith(b"\n", 0, start) else b""
        piece = _REVERSED.sub(b"", before + text[start:end])[len(before) :]
        pieces.append(_LINE_END.sub(b"\r\n", _STRAY.sub(b" ", piece)))
        start = end
    return b"".join(pieces)


def crlf_unstuffed(text: bytes) -> bytes:
    """As `crlf`, and without the dots that a client added for SMTP."""
    return _LINE_END_AND_DOT.sub(b"\r\n", _STRAY.sub(b" ", text))


def undecided(text: bytes) -> bytes:
    """Return the end of `text` that `crlf_unstuffed` can only read with what follows it; of several CRs, one."""
    if text.endswith(b"\r"):
        return b"\r"
    for end in (b"\n", b"\n."):
        if text.endswith(end) and not text.endswith(b"\r" + end):
            return end
    return b""
