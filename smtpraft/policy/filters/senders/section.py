"""Searches a header section of any size for the fields with one name, piece by piece.

A stranger's header can be as large as a message, and the next program may read beyond the limits of `mail.header`.
One search of it all would hold the event loop for a second.

    LF A: 1 CR | LF B: 2 CR LF C: 3 CR | LF Long: … | … CR LF       the section, with an LF before it

A piece ends before the LF that precedes a field. Only a field of over `PIECE_BYTES` is cut, and never within that many
bytes of its start.
"""

import re
from collections.abc import Iterable, Iterator
from typing import Final

from smtpraft.protocols.mail.header import VALUE

PIECE_BYTES: Final = 32 * 1024  # a piece has up to three times as many
PADDING_MAX: Final = 4096  # byte order marks before a name, and blanks after it; both together fit into a piece

_FIELD_START: Final = re.compile(rb"\n[^\x00-\x20:]")


def field_pattern(name: bytes) -> re.Pattern[bytes]:
    """Return the pattern for what a lenient reader takes for the field `name`, from the LF before it to its last CR.

    A line whose padding reaches `PADDING_MAX` also matches, because its name or its colon may be in the next piece.
    The group `colon` is then None. The group `value` is the rest of the field.
    """
    mark, blank = rb"(?>\xef\xbb\xbf)", rb"[\x00-\x20]"
    start = rb"%b*+%b(?:%b*+(?P<colon>:)|%b{%d})|%b{%d}" % (mark, name, blank, blank, PADDING_MAX, mark, PADDING_MAX)
    return re.compile(rb"\n(?:%b)(?P<value>%b)" % (start, VALUE), re.IGNORECASE)


def section_pieces(blocks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield an LF and the header section of a message, whose blocks may be cut anywhere."""
    text = b"\n"
    for block in blocks:
        for start in range(0, len(block), PIECE_BYTES):
            text += block[start : start + PIECE_BYTES]
            if (end := text.find(b"\n\r\n")) >= 0:
                yield text[: end + 1]
                return
            while len(text) > 2 * PIECE_BYTES + len(b"\n\r\n"):
                field = _FIELD_START.search(text, PIECE_BYTES, 2 * PIECE_BYTES + 1)
                cut = field.start() if field else 2 * PIECE_BYTES - text.endswith(b"\n", 0, 2 * PIECE_BYTES)
                yield text[:cut]
                text = text[cut:]
    yield text
