"""Normalises line ends to CRLF, for the input of `sendmail`. SMTP input is repaired by `body.unstuffed`.

LF ends a line, with or without CRs before it. Any other CR becomes a space. Programs draw progress bars with it, and
treating it as a line end would allow header injection through text that was only checked for LF.
"""

import re

TYPE_CHECKING = False  # `sendmail` loads this module, and does without `typing`
if TYPE_CHECKING:
    from typing import Final

_PIECE_BYTES: Final = 64 * 1024  # a substitution takes about 200 bytes of memory per match
_NOT_CR: Final = re.compile(rb"[^\r]")
STRAY_CRS: Final = re.compile(rb"\r(?<!\r\r)\r*+(?!\n)")  # tried once per run of CRs, not once per CR
_REVERSED: Final = re.compile(rb"(?<=\n)\r++(?!\n)")
_LINE_END: Final = re.compile(rb"\r*+\n")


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
        pieces.append(_LINE_END.sub(b"\r\n", STRAY_CRS.sub(b" ", piece)))
        start = end
    return b"".join(pieces)
