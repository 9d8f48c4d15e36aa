"""Finds the domains that DMARC judges: each that a reader could take for the author's (RFC 9989 §11.5).

    From: "ann@a.example" <list@b.example>        b.example; the field is well-formed, so its name is free text
    From: Support @ Bank <care@b.example>         b.example; malformed, but with no other domain
    From: ann@a.example <care@b (x) .example>     both, and unclear

`dkim.addresses` grants signatures, so in doubt it names no author. Here doubt must name them all: in a field that it
refuses, every `@` counts, also in a comment, a quoted string or an encoded word.
"""

import binascii
import re
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from smtpraft.policy.filters.senders.section import field_pattern
from smtpraft.protocols.dkim.addresses import UnclearAuthor, authors_of
from smtpraft.protocols.mail.header import tokens
from smtpraft.protocols.mail.mailbox import dns_name, or_beyond_ascii, split
from smtpraft.runtime.pace import Steps

DOMAINS_MAX: Final = 10  # also the limit for `From:` fields
FIELDS_BYTES_MAX: Final = 16 * 1024  # below `section.PIECE_BYTES`, so a field that is cut is over the limit
SPECIALS_MAX: Final = 100  # `@`, parentheses and backslashes: the comments after each `@` are read anew

_FROM: Final = field_pattern(b"from")
_ENCODED_WORD: Final = re.compile(rb"=\?[^?]*+\?([bq])\?([^?]*+)\?=(?:\s++(?==\?))?", re.IGNORECASE)
_ENDS_IN_ADDRESS: Final = re.compile(rb"[^<]*+<[^<>@\s]++@([^<>@\s]++)>\s*+")
_LABEL: Final = or_beyond_ascii("[A-Za-z0-9_-]") + "++"
_NAME: Final = re.compile(rf"{_LABEL}(?>\.{_LABEL})*+")
_SPACED_NAME: Final = re.compile(rf"[ \t.]*+({_LABEL}(?>[ \t]*+\.[ \t.]*+{_LABEL})*+)")
_ASCII_NAME: Final = re.compile(r"[A-Za-z0-9_.-]++")
_OUTSIDE_COMMENT: Final = re.compile(r"[^(@]++|.")
_UNSEEN: Final = dict.fromkeys([*range(9), *range(10, 32), *range(127, 160), *b'"\\[]'])


class AuthorDomains(NamedTuple):
    """The possible domains of a message's author, in canonical form."""

    domains: tuple[str, ...] = ()
    is_clear: bool = False
    """True if there is one domain, and all readers show it."""
    is_over_limit: bool = False


def author_domains(pieces: Iterable[bytes], *, is_within_limits: bool = True) -> Steps[AuthorDomains]:
    """Return the domains in the `From:` fields of a message, given its `section_pieces`.

    A header that is not within the limits of `mail.header` counts as malformed.
    """
    fields, values = b"", []
    for piece in pieces:
        yield
        for field in _FROM.finditer(piece):
            fields += field[0]
            values.append(field["value"])
            if not field["colon"] or len(values) > DOMAINS_MAX or len(fields) > FIELDS_BYTES_MAX:
                return AuthorDomains(is_over_limit=True)
    try:
        authors = authors_of(fields[1:] + b"\n") if is_within_limits else ()
    except UnclearAuthor:
        authors = ()
    domains: dict[str, None] = {}
    for each in authors:
        domains[dns_name(split(each)[1])] = None
        yield
    if domains and all(domains):
        return AuthorDomains(tuple(domains), len(domains) == 1)
    return (yield from _possible_domains(values))


def _possible_domains(values: list[bytes]) -> Steps[AuthorDomains]:
    """Return all that looks like a domain in the values of the `From:` fields."""
    written = b",".join(values).replace(b"\r\n", b"")
    found: dict[str, None] = {}
    for reading in dict.fromkeys((written, _ENCODED_WORD.sub(_decoded, written))):
        text = reading.decode("utf-8", "replace").replace("\uff20", "@")
        if sum(map(text.count, "@()\\")) > SPECIALS_MAX:
            return AuthorDomains(is_over_limit=True)
        for name in _names(text):
            yield
            if "." in (domain := _domain(name)):
                found[domain] = None
    if len(found) > DOMAINS_MAX:
        return AuthorDomains(is_over_limit=True)
    address = _ENDS_IN_ADDRESS.fullmatch(written) if len(values) == 1 else None
    is_clear = address is not None and [*found] == [dns_name(address[1].decode("utf-8", "replace"))]
    return AuthorDomains(tuple(found), is_clear)


def _names(text: str) -> Iterator[str]:
    """Yield what follows each `@`: as written, and without the comments and blanks that RFC 5322 §4.4 allows.

    The latter is "" if it is no name.
    """
    for at in re.finditer("@", text):
        if name := _NAME.match(text, at.end()):
            yield name[0]
        words = []
        for word in tokens(text[at.end() :], _OUTSIDE_COMMENT):
            if word == "@":
                break
            words.append(word)
        name = _SPACED_NAME.match("".join(words).translate(_UNSEEN))
        yield ".".join(name[1].replace(".", " ").split()) if name else ""


def _domain(name: str) -> str:
    """Return `name` as a domain. If it is none, a reader may overlook its odd characters: return its ASCII part."""
    plain = _ASCII_NAME.search(name)
    return dns_name(name) or (dns_name(plain[0].strip(".")) if plain else "")


def _decoded(word: re.Match[bytes]) -> bytes:
    try:
        return binascii.a2b_qp(word[2], header=True) if word[1] in b"qQ" else binascii.a2b_base64(word[2] + b"==")
    except binascii.Error:
        return word[0]
