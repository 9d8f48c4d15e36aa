"""The header parser (RFC 5322 §2.2): finds the header section of a message, and splits it into fields and tokens.

    Subject: a folded CRLF      a field is its lines, each with its line end
     subject CRLF               the section is all fields
    CRLF                        the empty line belongs to neither the section nor the body
    body

Nothing is decoded or repaired, so the fields of a section, joined, are that section. Each function takes linear time.
This module imports only the standard library, because `sendmail` loads it on every call.
"""

import re
from collections.abc import Iterator, Sequence

TYPE_CHECKING = False  # `sendmail` loads this module, and does without `typing`
if TYPE_CHECKING:
    from typing import Final

SECTION_BYTES_MAX: Final = 1024 * 1024
SECTION_LINES_MAX: Final = 10_000  # three times what 3000 recipients need, at one per line

# The syntax of a field, for callers that search a section with a regular expression rather than loop over its fields.
NAME: Final = rb"[!-9;-~]++"
COLON: Final = rb"[ \t]*+:"  # RFC 5322 §4.5: the obsolete syntax allows white space before the colon
VALUE: Final = rb"[^\n]*+(?>\n[ \t][^\n]*+)*+"  # up to the last LF of the field, and without it

_NAME: Final = re.compile(rb"(%b)%b" % (NAME, COLON))
_FIELD: Final = re.compile(rb"[^\n]*+\n(?>[ \t][^\n]*+\n)*+|[^\n]+\Z")
_IN_COMMENT: Final = re.compile(r"\\.?|[()]|[^\\()]+", re.DOTALL)


# --- The section


def end_of(data: bytes, start: int = 0, end: int | None = None) -> tuple[int, int]:
    """Return the offsets at which the header section of `data[start:end]` ends and its body begins.

    A section over `SECTION_BYTES_MAX` or `SECTION_LINES_MAX` is not parsed: all of it counts as body.
    """
    end = len(data) if end is None else end
    if data.startswith(b"\r\n", start, end):
        return start, start + 2
    found = data.find(b"\r\n\r\n", start, min(end, start + SECTION_BYTES_MAX))
    section_end, body_start = (found + 2, found + 4) if found >= 0 else (end, end)
    if section_end - start > SECTION_BYTES_MAX or data.count(b"\n", start, section_end) > SECTION_LINES_MAX:
        return start, start
    return section_end, body_start


def section_of(blocks: Sequence[bytes], bytes_max: int = SECTION_BYTES_MAX) -> bytes:
    """Return the header section of a message whose blocks may be cut anywhere.

    If the first `bytes_max` bytes hold no empty line, return those bytes.
    """
    data = blocks[0] if blocks else b""
    found = data.find(b"\r\n\r\n", 0, bytes_max)
    if found < 0 and len(blocks) > 1:
        data = b"".join(blocks[: block_count(blocks, bytes_max)])
        found = data.find(b"\r\n\r\n", 0, bytes_max)
    if data.startswith(b"\r\n"):
        return b""
    return data[: found + 2 if found >= 0 else bytes_max]


def body_of(blocks: Sequence[bytes], section: bytes) -> list[bytes]:
    """Return the blocks that follow `section`, which is `section_of(blocks)`, and its empty line.

    The result is empty if the section was cut at `SECTION_BYTES_MAX`.
    """
    if len(section) < SECTION_BYTES_MAX:
        start = len(section) + 2
        for number, block in enumerate(blocks):
            if start <= len(block):
                return [block[start:], *blocks[number + 1 :]]
            start -= len(block)
    return []


def block_count(blocks: Sequence[bytes], bytes_max: int = SECTION_BYTES_MAX) -> int:
    """Return how many leading blocks it takes to reach the first CRLF CRLF, or to exceed `bytes_max`."""
    size, before = 0, b""
    for count, block in enumerate(blocks, 1):
        if b"\r\n\r\n" in before + block[:3] or block.find(b"\r\n\r\n", 0, bytes_max - size) >= 0:
            return count
        size += len(block)
        if size > bytes_max:
            return count
        before = (before + block[-3:])[-3:]
    return len(blocks)


# --- Fields


def fields(section: bytes) -> list[bytes]:
    """Return the fields of a header section, in order. A line that is not a field is returned like one."""
    return _FIELD.findall(section)


def leading_fields(text: bytes, start: int = 0) -> Iterator[bytes]:
    """Yield the fields of `text` from `start` on, and stop at the first line that is not a field."""
    while _NAME.match(text, start) and (field := _FIELD.match(text, start)):
        yield field[0]
        start = field.end()


def name(field: bytes) -> bytes:
    """Return the name of a field in lower case, or b"" if `field` is not a field."""
    match = _NAME.match(field)
    return match[1].lower() if match else b""


def value(field: bytes) -> bytes:
    """Return the value of a field, unfolded and without the white space around it."""
    return field.partition(b":")[2].replace(b"\r\n", b"").strip(b" \t")


# --- Structured values


def tokens(text: str, token: re.Pattern[str]) -> Iterator[str]:
    """Split the value of a structured field into tokens, skipping nested comments (RFC 5322 §3.2.2).

    `token` defines the tokens outside comments. It must match at any position, and match "(" on its own.
    Each piece of a comment yields "", so that the caller can limit the work. If a comment is not closed, the last
    token is "(".
    """
    depth = at = 0
    while at < len(text):
        found = (_IN_COMMENT if depth else token).match(text, at)
        assert found is not None
        at, word = found.end(), found[0]
        if depth or word == "(":
            depth += (word == "(") - (word == ")")
            word = ""
        yield word
    if depth:
        yield "("
