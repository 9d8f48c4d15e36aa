"""Finds every address that a verifier or mail reader could take for a message's author (RFC 5322 §3.6.2, RFC 6854).

    From: "Doe, Jane" <jane@example.org> (at home)       jane@example.org
    From: Team: jane@example.org, joe@example.org;       both
    From: joe@example.org <jane@example.org>             both: parsers disagree on an unquoted address in a name
    From: joe(x)jane@example.org                         unclear
    no From field, or two of them                        unclear

Rights are checked against the result, so this parser is strict: whatever parsers repair in different ways is unclear.
That includes unbalanced quotes, comments and brackets, and the obsolete syntax of RFC 5322 §4.4. Display names and
comments are free text and are not checked.
"""

import re
from functools import lru_cache
from typing import Final

from smtpraft.protocols.dkim.author import FIELD_BYTES_MAX, FIELDS_CACHED_MAX
from smtpraft.protocols.mail.body import field_values
from smtpraft.protocols.mail.header import SECTION_BYTES_MAX, SECTION_LINES_MAX, tokens
from smtpraft.protocols.mail.mailbox import ATOM, LABEL_CHARACTER

AUTHORS_MAX: Final = 10
TOKENS_MAX: Final = 500  # including white space; this many take half a millisecond on the event loop
ADDRESS_CHARS_MAX: Final = 320

# Matches more than the standard does: delivery removes a byte order mark, and readers skip blanks before a colon.
_FROM: Final = re.compile(rb"\n(?:\xef\xbb\xbf)?from[\x00-\x20]*+:")
_FIELD_END: Final = re.compile(rb"\r\n(?![ \t])|\Z")
_CONTROL: Final = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")
_ENCODED_WORD: Final = re.compile(r"=\?[^?]*+\?[bBqQ]\?[^?]*+\?=")

_QUOTED: Final = r'"(?>[^"\\]|\\.)*+"'
_SPECIALS: Final = r'"()<>\[\]\\,;:@'
_WORD: Final = rf"{_QUOTED}|\[[^{_SPECIALS}]*+\]|[^{_SPECIALS} \t]++"
_TOKEN: Final = re.compile(rf"[ \t]++|[(<>,;:]|(?>{_WORD}|@)++|.")  # a stray character is a token too
_BARE_WORD: Final = re.compile(r'[^\s"()<>\[\],;:]++')
_NAME: Final = re.compile(rf"(?>{_WORD})++")
_ADDRESS: Final = re.compile(
    rf'(?P<quote>"?)(?P<local_part>(?>{ATOM}+|\.)++)(?P=quote)@{LABEL_CHARACTER}++(?>\.{LABEL_CHARACTER}++)*+\.?'
)

# The grammar, with one letter per token: `a` is an address, `w` a word. It allows an unquoted `Doe, Jane`.
_MAILBOX: Final = r"(?:a(?:<a>)?|(?:w[w,]*)?<a>)"
_GRAMMAR: Final = re.compile(rf"(?:w+:)?{_MAILBOX}(?:,{_MAILBOX})*[,;]?")


class UnclearAuthor(ValueError):
    """The authors cannot be determined with certainty. The message is ASCII and quotes nothing from the mail."""


def authors_of(header: bytes) -> tuple[str, ...]:
    """Return the distinct addresses in the From field, as written. The domain of the first one signs the message.

    `header` is the result of `mail.header.section_of`.

    Raises:
        UnclearAuthor: there is not exactly one From field, or it is malformed or exceeds a limit.
    """
    return _authors_in(_from_value(header))


def possible_authors(header: bytes) -> tuple[str, ...]:
    """Return `authors_of`, or, if that is unclear, the words in the From fields that look like addresses."""
    try:
        return authors_of(header)
    except UnclearAuthor:
        text = b" ".join(field_values(header, b"from"))[:FIELD_BYTES_MAX].decode("utf-8", "replace")
        return tuple(filter(_is_address, dict.fromkeys(_BARE_WORD.findall(text)[:TOKENS_MAX])))


@lru_cache(FIELDS_CACHED_MAX)
def _authors_in(value: str) -> tuple[str, ...]:
    authors = _addresses(value)
    if "=?" in value:  # some parsers take an encoded word as a whole, even with a quote or a parenthesis in it
        authors += _addresses(_ENCODED_WORD.sub("=?", value))
    distinct = tuple(dict.fromkeys(authors))
    if len(distinct) > AUTHORS_MAX:
        raise UnclearAuthor(f"the From: field has more than {AUTHORS_MAX} addresses")
    return distinct


def _from_value(header: bytes) -> str:
    """Return the unfolded value of the only From field."""
    if len(header) >= SECTION_BYTES_MAX or header.count(b"\n") > SECTION_LINES_MAX:
        raise UnclearAuthor("the header is too long")
    lowered = b"\n" + header.lower()
    found = _FROM.search(lowered)
    if found is None:
        raise UnclearAuthor("the message has no From: field")
    if _FROM.search(lowered, found.end()):
        raise UnclearAuthor("the message has more than one From: field")
    rest = header[found.end() - 1 : found.end() + FIELD_BYTES_MAX + 2]
    end = _FIELD_END.search(rest)
    assert end is not None, "the end of the text matches"
    if end.start() > FIELD_BYTES_MAX:
        raise UnclearAuthor(f"the From: field is longer than {FIELD_BYTES_MAX} bytes")
    return rest[: end.start()].replace(b"\r\n", b"").decode("utf-8", "surrogateescape")


def _addresses(value: str) -> list[str]:
    """Return the addresses in a field's value. Addresses that are used as display names come last."""
    kinds: list[str] = []
    addresses: list[str] = []
    as_names: list[str] = []
    for count, word in enumerate(tokens(value, _TOKEN), 1):
        if word == "(":  # an unclosed comment
            raise _malformed()
        if count > TOKENS_MAX:
            raise UnclearAuthor(f"the From: field has more than {TOKENS_MAX} tokens")
        if not word or word[0] in " \t":
            continue
        if word in ("<", ">", ",", ";", ":"):
            if word == "<" and kinds[-1:] == ["a"]:
                as_names.append(addresses.pop())
            kinds.append(word)
        elif _NAME.fullmatch(word):
            kinds.append("w")
        elif _is_address(word):
            kinds.append("a")
            addresses.append(word)
        else:
            raise _malformed()
    if _CONTROL.search(value) or not _GRAMMAR.fullmatch("".join(kinds)):
        raise _malformed()
    return addresses + as_names


def _is_address(word: str) -> bool:
    """True if `word` is an address that no mail reader displays as a different one.

    Mail readers decode encoded words even in a local part, and some cut a quoted local part at an `@` or a bracket.
    """
    found = _ADDRESS.fullmatch(word) if len(word) <= ADDRESS_CHARS_MAX else None
    if found is None or "=?" in word or not found["local_part"].isprintable():
        return False
    return word.isascii() or not any("\ud800" <= character <= "\udfff" for character in word)  # not UTF-8


def _malformed() -> UnclearAuthor:
    return UnclearAuthor("the From: field is not a valid list of addresses")
