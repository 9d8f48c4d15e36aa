"""Removes the `Authentication-Results:` fields of an incoming message that claim to be ours (RFC 8601 §5).

A field stays only if its id is clearly another server's. These go, if our id is example.org:

    authentication-results : (a comment) "EXAMPLE.org." 1; …      any spelling of the name and the id
    <byte order mark>Authentication-Results: example.org; …       delivery removes the mark
    Authentication-Results: =?utf-8?q?example.org?=; …            Sieve and mail readers decode the word
    Authentication-Results: (… 960 bytes …)example.org1; …        delivery may fold the line before the `1`

The whole header is searched, even beyond the limits of `mail.header`, because the next program may have others.
"""

import re
from collections.abc import Sequence
from typing import Final

from smtpraft.policy.filters.senders.section import field_pattern
from smtpraft.protocols.mail.header import VALUE, tokens
from smtpraft.protocols.mail.mailbox import LABEL_CHARACTER, dns_name
from smtpraft.runtime.pace import Steps

FIELDS_MAX: Final = 100  # fields whose id is read; all further ones are removed
ID_WITHIN_BYTES: Final = 512  # from the start of the field

_FIELD: Final = field_pattern(b"authentication-results")
_REST_OF_FIELD: Final = re.compile(VALUE)
_TOKEN: Final = re.compile(r'[ \t\r\n]++|"(?>[^"\\]|\\.)*+"|[^ \t\r\n(;]++|.', re.DOTALL)
_QUOTING: Final = re.compile(r'["\\]')
_ID: Final = re.compile(rf"(?>{LABEL_CHARACTER}|\.)++")


def without_forged(blocks: list[bytes], pieces: list[bytes], authserv_id: str) -> Steps[list[bytes]]:
    """Return a message without fields that could be taken for those of `authserv_id`, which is in canonical form.

    `pieces` are its `section_pieces`. If there is no such field, the result is `blocks` itself.
    """
    kept: list[bytes] = []
    count = 0
    is_removing = False  # the piece before ends in a field that is removed
    for piece in pieces:
        start = rest.end() if is_removing and (rest := _REST_OF_FIELD.match(piece)) else 0
        parts = []
        for field in _FIELD.finditer(piece, start):
            count += 1
            if count > FIELDS_MAX or not _is_of_another(field[0], authserv_id):
                parts.append(piece[start : field.start()])
                start = field.end()
            yield
        is_removing = start == len(piece)
        kept.append(b"".join(parts) + piece[start:])
        yield
    size_bytes = sum(map(len, pieces))
    if sum(map(len, kept)) == size_bytes:
        return blocks
    section = list(filter(None, [*kept, b"\n" * is_removing]))
    section[0] = section[0].removeprefix(b"\n")
    first, *others = _from_offset(blocks, size_bytes - 1)
    section[-1] += first  # most readers then find the whole header in the first block
    return list(filter(None, section + others))


def _from_offset(blocks: Sequence[bytes], offset: int) -> list[bytes]:
    """Return the content from `offset` on, in at least one block."""
    for number, block in enumerate(blocks):
        if offset < len(block):
            return [block[offset:], *blocks[number + 1 :]]
        offset -= len(block)
    return [b""]


def _is_of_another(field: bytes, authserv_id: str) -> bool:
    """True if the field begins with a well-formed id that is not `authserv_id`."""
    value = field[:ID_WITHIN_BYTES].partition(b":")[2].decode("utf-8", "replace")
    words = tokens(value, _TOKEN)
    word = next((word for word in words if word.strip(" \t\r\n")), "")
    if len(field) > ID_WITHIN_BYTES and next(words, None) is None:  # the id may go on
        return False
    if "=?" in word or ("=?" in value and value.lstrip().startswith("(")):  # decoding may also end a comment
        return False
    found = _ID.match(_QUOTING.sub("", word))
    name = dns_name(found[0].rstrip(".")) if found else ""
    return name not in ("", authserv_id)
