"""Normalises line ends to CRLF, for the input of `sendmail` and for DATA from clients on the local network.

LF ends a line, with or without CRs before it. Any other CR becomes a space. Programs draw progress bars with it, and
treating it as a line end would allow header injection through text that was only checked for LF.

A stranger who sends a bare LF gets 554 with DATA. With BDAT the lines are converted for anybody, because a byte count
marks the end of the message.
"""

from __future__ import annotations

import re
from typing import Final

_PIECE_BYTES: Final = 64 * 1024  # a substitution takes about 200 bytes of memory per match
_NOT_CR: Final = re.compile(rb"[^\r]")
_STRAY: Final = re.compile(rb"\r(?<!\r\r)\r*+(?!\n)")  # tried once per run of CRs, not once per CR
_REVERSED: Final = re.compile(rb"(?<=\n)\r++(?!\n)")
_LINE_END: Final = re.compile(rb"\r*+\n")
# After CRLF, a leading dot is dot-stuffing (RFC 5321 §4.5.2). After a bare LF some programs stuff dots and others do
# not, so two dots become one and a single dot stays.
_LINE_END_AND_DOT: Final = re.compile(rb"\r++\n\.?|\n(?:\.(?=\.))?")


def crlf(text: bytes) -> bytes:
    """Return `text` with CRLF at the end of every line, and no other CR or LF.

    LF CR also counts as one line end: turning that CR into a space would join a field to the previous one.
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
    """Like `crlf`, but also remove SMTP dot-stuffing."""
    return _LINE_END_AND_DOT.sub(b"\r\n", _STRAY.sub(b" ", text))


def undecided(text: bytes) -> bytes:
    """Return the suffix of `text` that `crlf_unstuffed` cannot convert without more input. Several CRs count as one."""
    if text.endswith(b"\r"):
        return b"\r"
    for end in (b"\n", b"\n."):
        if text.endswith(end) and not text.endswith(b"\r" + end):
            return end
    return b""
