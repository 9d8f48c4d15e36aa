"""The canonical forms of header fields and body (RFC 6376 §3.4). We sign with "relaxed", and verify both forms.

The SMTP session guarantees that CR and LF occur only as CRLF.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from smtpraft.protocols.mail.body import collapsed

_PIECE_BYTES: Final = 64 * 1024  # a C call on this much holds the GIL for less than a millisecond
_EMPTY_LINES: Final = b"\r\n" * (_PIECE_BYTES // 2 + 1)


def relaxed_field(field: bytes) -> bytes:
    """Return the canonical form of a field: lower-case name, unfolded, white space collapsed, no line end."""
    name, _, value = field.partition(b":")
    return name.rstrip(b" \t").lower() + b":" + collapsed(value.replace(b"\r\n", b"")).strip(b" ")


def relaxed_name(field: bytes) -> bytes:
    """Return the name that `relaxed_field` gives a field."""
    return field.partition(b":")[0].rstrip(b" \t").lower()


def relaxed_text(blocks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the canonical form of a body whose blocks may be cut anywhere.

    White space is collapsed, and removed at line ends. Trailing empty lines are dropped. A non-empty body ends in CRLF.
    The work before each piece is short, so a piece may be empty.
    """
    held = b""  # trailing white space and CR of the previous piece; their meaning depends on what follows
    line_ends = 0  # held back until more text follows
    is_empty = True
    for piece in _pieces(blocks):
        text = collapsed(held + piece)
        end = len(text)
        end -= text.endswith(b"\r")
        end -= text.endswith(b" ", 0, end)
        held, text = text[end:], text[:end]
        lines = b"" if _EMPTY_LINES.startswith(text) else text.rstrip(b"\r\n")  # `rstrip` is slow on a long run
        if lines:
            while line_ends > _PIECE_BYTES:
                yield b"\r\n" * _PIECE_BYTES
                line_ends -= _PIECE_BYTES
            yield b"\r\n" * line_ends + lines
            line_ends = 0
            is_empty = False
        else:
            yield b""
        line_ends += (len(text) - len(lines)) // 2
    if not is_empty:
        yield b"\r\n"


def simple_field(field: bytes) -> bytes:
    """Return the "simple" form of a field that has no line end: the field itself."""
    return field


def simple_text(blocks: Iterable[bytes]) -> Iterator[bytes]:
    """Like `relaxed_text`, for the "simple" form: it ends in exactly one CRLF, even if the body is empty."""
    held_bytes = 0  # of line ends, until more text follows
    for piece in _pieces(blocks):
        text = piece.rstrip(b"\r\n")
        while text and held_bytes:
            line_ends = _EMPTY_LINES[:held_bytes]
            held_bytes -= len(line_ends)
            yield line_ends
        held_bytes += len(piece) - len(text)
        yield text
    yield b"\r\n"


def signed_fields(by_name: Mapping[bytes, Sequence[bytes]], names: Iterable[bytes]) -> list[bytes]:
    """Return the fields that `names` select (RFC 6376 §5.4.2). `by_name` has the header's fields, from the top.

    Repeated names select fields from the bottom up. A name with no field left contributes nothing.
    """
    left: dict[bytes, Iterator[bytes]] = {}
    found = [next(left.setdefault(name, reversed(by_name[name])), b"") for name in names if name in by_name]
    return list(filter(None, found))


def signed_data(fields: Iterable[bytes], names: Iterable[bytes], signature: bytes) -> bytes:
    """Return the data to sign (RFC 6376 §3.7): the named fields, then `signature`, whose `b=` is empty."""
    by_name: dict[bytes, list[bytes]] = {}
    for field in fields:
        by_name.setdefault(relaxed_name(field), []).append(field)
    return b"\r\n".join(map(relaxed_field, [*signed_fields(by_name, names), signature]))


def _pieces(blocks: Iterable[bytes]) -> Iterator[bytes]:
    for block in blocks:
        if len(block) <= _PIECE_BYTES:
            yield block
        else:
            for start in range(0, len(block), _PIECE_BYTES):
                yield block[start : start + _PIECE_BYTES]
