"""The header section of a message: its fields found, dropped and folded. What need not change keeps every byte.

A section is the bytes up to the empty line, the last field's line end included. A field is its lines, with their ends.

`mended` runs on the event loop. Its patterns begin with a line end, which `re` finds far faster than it tests `^` at
each octet, and a section is limited in lines as well as in bytes.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Sequence
from typing import Final

from smtpraft.delivery.content.lines import LINE_BYTES_MAX, whole
from smtpraft.mail.header import COLON, NAME, VALUE, block_count, end_of
from smtpraft.mail.header import SECTION_BYTES_MAX as SECTION_BYTES_MAX
from smtpraft.mail.header import SECTION_LINES_MAX as SECTION_LINES_MAX

_FIELD_END: Final = COLON + VALUE + rb"(?:\n|\Z)"
_DROPPED: Final = re.compile(
    rb"\n(?:(?:bcc|resent-bcc|content-length|return-path)" + _FIELD_END + rb")+", re.IGNORECASE
)
"""Blind copies are secret. A length that a mailbox format left behind misleads readers; the return
path is the last server's to write (RFC 5321 §4.4). Postfix: `message_drop_headers`."""

QUICK_SEARCH_BYTES: Final = 16 * 1024
"""How far `END_OR_MENDED` is searched for; a longer header takes the path that counts its lines first."""

_USUAL: Final = re.compile(rb"\n(?:from|to|subject|date|mime-version|content-type)" + COLON, re.IGNORECASE)
"""If one of these follows, a line that is not a field is a misspelt one (`X Mailer: 1`), and not the body."""
_NO_FIELD: Final = re.compile(rb"\n(?!%b%b|[ \t]|\Z)" % (NAME, COLON))
_TRACE: Final = re.compile(rb"(?:received" + _FIELD_END + rb")+", re.IGNORECASE)
_MBOX_LINES: Final = re.compile(rb"(?:>?From [^\n]*+\n)+")
END_OR_MENDED: Final = re.compile(
    rb"\n(?:(\r\n)|(?!%b%b|[ \t])|(?:[bB][cC][cC]|[cC][oO][nN][tT][eE][nN][tT]-[lL][eE][nN][gG][tT][hH]"
    rb"|[rR][eE](?:[sS][eE][nN][tT]-[bB][cC][cC]|[tT][uU][rR][nN]-[pP][aA][tT][hH]))[ \t]*:)" % (NAME, COLON)
)
"""The end of the header section, with a group, or what `mended` looks at: whichever comes first."""


def is_ascii(content: Sequence[bytes]) -> bool:
    """Return whether the message's header section is ASCII, as far as its first block has it."""
    first = content[0] if content else b""
    return first[: end_of(first)[0]].isascii()


def mended(content: Sequence[bytes]) -> Sequence[bytes]:
    """Return the message without the fields that no recipient is to see, its header ended where the text begins.

    A client may send text without a header, or forget the empty line: behind our trace line, readers would take text
    for fields. As with Postfix, a line that is no field ends the header, unless usual fields follow; an mbox `From `
    line before it becomes `X-Mailbox-Line:`. Of a message that needs none of this, `content` itself is returned: nearly
    always one search in the first block tells, and it ends with the header section.
    """
    first = content[0] if content else b""
    found = END_OR_MENDED.search(first, 0, QUICK_SEARCH_BYTES)
    if found is not None and found[1] is not None and (first[0] not in b"bBcCrR\r" or first.startswith(b"Received:")):
        return content
    count = block_count(content)
    first = b"".join(content[:count])
    section_end, _ = end_of(first)
    section = first[:section_end]
    kept = _mended(section)
    return content if kept == section else [kept + first[section_end:], *content[count:]]


def _mended(section: bytes) -> bytes:
    """Searches alone, no loop over fields: a section may have 10,000 lines."""
    trace = _TRACE.match(section)
    start = trace.end() if trace else 0
    mbox_lines = _MBOX_LINES.match(section, start)
    if mbox_lines:
        start = mbox_lines.end()
    before = section[: trace.end() if trace else 0]
    if mbox_lines:
        before += (b"\n" + mbox_lines[0][:-1]).replace(b"\n", b"\nX-Mailbox-Line: ")[1:] + b"\n"
    rest = b"\n" + section[start:].removeprefix(codecs.BOM_UTF8)
    text = _NO_FIELD.search(rest)
    if text is not None and text.start() == 0:  # text alone
        return before + b"\r\n" + section[start:]
    if text is not None and not _USUAL.search(rest, text.start()):
        header, rest = rest[: text.end()], rest[text.start() :]
        before += _DROPPED.sub(b"\n", header)[1:] + b"\r\n"
    return before + _DROPPED.sub(b"\n", rest)[1:]  # also behind a line that is not a field: it may be a misspelt one


def folded(field: bytes) -> bytes:
    """Return the field with its long lines folded.

    Before a blank that is there, if possible: readers take the line end out again, and a signature over the relaxed
    form of the header stays good (RFC 6376 §3.4.2). A word that is too long by itself is cut.
    """
    if len(field) <= LINE_BYTES_MAX:
        return field
    pieces: list[bytes] = []
    for line in field.split(b"\r\n"):
        start, lead = 0, b""
        while len(line) - start > LINE_BYTES_MAX - len(lead):
            last = start + LINE_BYTES_MAX - len(lead)
            cut = max(line.rfind(b" ", start + 1, last + 1), line.rfind(b"\t", start + 1, last + 1))
            between_words = cut > 0 and line[start:cut].strip(b" \t") != b""
            cut = cut if between_words else whole(line, last)
            piece = lead + line[start:cut]
            if piece.strip(b" \t"):  # a line of blanks alone would look like the end of the header
                pieces.append(piece)
            start, lead = cut, b"" if between_words else b" "
        pieces.append(lead + line[start:])
    return b"\r\n".join(pieces)
