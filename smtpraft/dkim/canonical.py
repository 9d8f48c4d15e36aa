"""The canonical form "relaxed" of header fields and text (RFC 6376 §3.4.2, §3.4.4), for signing and for checking.

No regular expressions: on text they take ten times as long as `bytes.replace`. Content has no CR and no LF but in CRLF;
the SMTP sessions see to it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

_PIECE_BYTES: Final = 64 * 1024  # a C call holds the interpreter lock: on this much, for less than a millisecond


def relaxed_field(field: bytes) -> bytes:
    """Return a header field, without a line end: name in lower case, unfolded, one blank for any white space."""
    name, _, value = field.partition(b":")
    return name.rstrip(b" \t").lower() + b":" + _single_blanks(value.replace(b"\r\n", b"")).strip(b" ")


def relaxed_name(field: bytes) -> bytes:
    """Return the name that `relaxed_field` gives a field."""
    return field.partition(b":")[0].rstrip(b" \t").lower()


def relaxed_text(blocks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the text of a message, which comes in blocks cut anywhere: no white space at line ends, one blank for any
    other, no empty lines at the end, and a line end if there is anything at all.
    """
    held = b""  # white space and CR at the end of a piece: what follows decides what they are
    line_ends = 0  # written once there is text behind them
    is_empty = True
    for piece in _pieces(blocks):
        text = _single_blanks(held + piece).replace(b" \r\n", b"\r\n")
        end = len(text)
        end -= text.endswith(b"\r")
        end -= text.endswith(b" ", 0, end)
        held, text = text[end:], text[:end]
        lines = text.rstrip(b"\r\n")
        if lines:
            while line_ends > _PIECE_BYTES:
                yield b"\r\n" * _PIECE_BYTES
                line_ends -= _PIECE_BYTES
            yield b"\r\n" * line_ends + lines
            line_ends = 0
            is_empty = False
        line_ends += (len(text) - len(lines)) // 2
    if not is_empty:
        yield b"\r\n"


def _single_blanks(text: bytes) -> bytes:
    text = text.replace(b"\t", b" ")
    for run in (b" " * 1024, b" " * 32, b"  "):  # long runs first, or one of them costs a pass over all for each half
        while run in text:
            text = text.replace(run, b" ")
    return text


def _pieces(blocks: Iterable[bytes]) -> Iterator[bytes]:
    for block in blocks:
        if len(block) <= _PIECE_BYTES:
            yield block
        else:
            for start in range(0, len(block), _PIECE_BYTES):
                yield block[start : start + _PIECE_BYTES]
