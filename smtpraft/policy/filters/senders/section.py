"""Cuts a header section of any size into pieces that can be searched for fields one by one.

A stranger's header can be as large as a message, and the next program may read beyond the limits of `mail.header`.
One search of it all would hold the event loop for a second.

    LF A: 1 CR | LF B: 2 CR LF C: 3 CR | LF Long: … | … CR LF       the section, with an LF before it

A piece ends before the LF that precedes a field. Only a field of over `PIECE_BYTES` is cut, and never within that many
bytes of its start.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Final

from smtpraft.protocols.mail.header import SECTION_BYTES_MAX, SECTION_LINES_MAX, VALUE
from smtpraft.runtime.pace import Steps

PIECE_BYTES: Final = 32 * 1024  # a piece has up to three times as many
PADDING_MAX: Final = 4096  # byte order marks before a name, and blanks after it; both together fit into a piece

_END: Final = b"\n\r\n"
_FIELD_START: Final = re.compile(rb"\n[^\x00-\x20:]")


def field_pattern(name: bytes) -> re.Pattern[bytes]:
    """Return the pattern for what a lenient reader takes for the field `name`, from the LF before it to its last CR.

    A line whose padding reaches `PADDING_MAX` also matches, because its name or its colon may be in the next piece.
    The group `colon` is then None. The group `value` is the rest of the field.
    """
    mark, blank = rb"(?>\xef\xbb\xbf)", rb"[\x00-\x20]"
    start = rb"%b*+%b(?:%b*+(?P<colon>:)|%b{%d})|%b{%d}" % (mark, name, blank, blank, PADDING_MAX, mark, PADDING_MAX)
    return re.compile(rb"\n(?:%b)(?P<value>%b)" % (start, VALUE), re.IGNORECASE)


def section_pieces(blocks: Iterable[bytes]) -> Steps[list[bytes]]:
    """Return an LF and the header section of a message, whose blocks may be cut anywhere."""
    pieces: list[bytes] = []
    text = b"\n"
    for block in blocks:
        for start in range(0, len(block), PIECE_BYTES):
            end = block.find(_END, start, start + PIECE_BYTES)  # so that no part of the body is copied
            text += block[start : start + PIECE_BYTES if end < 0 else end + len(_END)]
            if (end := text.find(_END)) >= 0:
                return [*pieces, text[: end + 1]]
            while len(text) > 2 * PIECE_BYTES + len(_END):
                field = _FIELD_START.search(text, PIECE_BYTES, 2 * PIECE_BYTES + 1)
                cut = field.start() if field else 2 * PIECE_BYTES - text.endswith(b"\n", 0, 2 * PIECE_BYTES)
                pieces.append(text[:cut])
                text = text[cut:]
            yield
    return [*pieces, text]


def limited_section(pieces: Sequence[bytes]) -> bytes:
    """Return the section in one piece and without the LF before it; b"" if it is beyond the limits of `mail.header`."""
    if sum(map(len, pieces)) > SECTION_BYTES_MAX:
        return b""
    section = b"".join(pieces)[1:]
    return section if section.count(b"\n") <= SECTION_LINES_MAX else b""
