"""Address lists as people and old programs write them, in To, Cc and Bcc and on the command line.

Every address is read by itself: a stray comma, a semicolon, an odd name or a missing quote takes nobody else's mail
away. What cannot be read is returned, too, so that somebody can be told; no address is ever guessed. The standard
library's reader gives up on the whole list, differently from one release of Python to the next.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from smtpraft.mail.mailbox import canonical_domain, repaired, split

_QUOTED: Final = r'"(?:[^"\\]|\\.){0,1000}+"'  # bounded: a quote that is never closed costs a look at what follows
_TOKEN: Final = re.compile(
    rf"""
      (?P<quoted>{_QUOTED})
    | (?P<encoded>=\?[^?\s]+\?[A-Za-z]\?[^?]*\?=)     # RFC 2047; its text may hold commas, and never an address
    | (?P<angle><(?:[^<>"]|{_QUOTED}){{0,1000}}+>|<[^<>,;]*)  # the second one has lost its end
    | (?P<literal>(?<=@)\[[^\[\]\s]*\])               # user@[IPv6:::1]
    | (?P<separator>[,;])
    | (?P<colon>:)
    | (?P<blank>[\s>]+)
    | (?P<text>[^\s"(),:;<>=@\\]+|\\["\\]|.)          # an escaped quote opens nothing
    """,
    re.VERBOSE | re.DOTALL,
)
_LABEL: Final = r"[A-Za-z0-9_](?:[A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"  # RFC 1035 §2.3.4
_DOMAIN: Final = re.compile(rf"(?=.{{1,255}}\Z){_LABEL}(?:\.{_LABEL})*|\[[0-9A-Za-z:.]+\]")
_LOCAL_PART_BYTES_MAX: Final = 255  # as a node has it
_WORD_CHARS_MAX: Final = 1024  # twice the longest address
_ROUTE: Final = re.compile(r"(?:@[^:]*|mailto):", re.IGNORECASE)  # RFC 5321 §4.1.2: a source route is ignored
_UNCLOSED_MAX: Final = 3  # then a parenthesis is a character: each unclosed one costs a look at all that follows
_NOBODY: Final = re.compile(r"undisclosed[- ]recipients?|\"undisclosed[- ]recipients?:?;?\"(?:@.*)?", re.IGNORECASE)
"""A group without members, and what programs made of it that took it for an address."""


class ParsedAddresses(NamedTuple):
    """An address and its place in the text, without name or brackets. `root` has no domain."""

    start: int
    end: int
    address: str


class _Word(NamedTuple):
    start: int
    end: int
    text: str
    plain: bool
    """False if it is only a quoted string or an encoded word: a name, unless a domain follows."""


def read_list(text: str, offset: int = 0) -> tuple[list[ParsedAddresses], list[str]]:
    """Return the addresses in `text`, in order, and the pieces that should be addresses and cannot be read as one.

    Groups, comments, source routes and empty places are passed over. `offset` is added to all places.
    """
    found: list[ParsedAddresses] = []
    unreadable: list[str] = []
    words: list[_Word] = []
    angles: list[tuple[int, str]] = []
    start = 0

    def finish(end: int) -> None:
        nonlocal start
        piece = text[start:end].strip()
        if angles:
            for place, content in angles:
                _read_angle(content, place + offset, found, unreadable)
        elif words and not _NOBODY.fullmatch(piece):
            addresses = [_read_word(word, offset) for word in words]
            if len(words) > 1 and not all("@" in word.text for word in words):
                addresses = [None]  # `Joe Smith` is nobody; in `Joe Smith joe@x` a bracket, or a quote, is missing
            if None in addresses:
                unreadable.append(piece)
            found.extend(address for address in addresses if address is not None)
        words.clear()
        angles.clear()

    position = unclosed = 0
    while position < len(text):
        if text[position] == "(" and unclosed < _UNCLOSED_MAX:
            end = _comment_end(text, position)
            position = end or position + 1
            unclosed += not end
            continue
        match = _TOKEN.match(text, position)
        assert match is not None
        kind, token = match.lastgroup, match[0]
        if kind == "separator" or (kind == "colon" and any("@" in word.text for word in words)):
            finish(position)
            start = match.end()
        elif kind == "colon":  # `team: a@x, b@x;`, `mailto:a@x`
            words.clear()
            start = match.end()
        elif kind == "angle":
            angles.append((position + 1, token[1:].removesuffix(">")))
        elif kind != "blank":
            _add(words, _Word(position, match.end(), token, kind not in ("quoted", "encoded")))
        position = match.end()
    finish(len(text))
    return found, unreadable


def _add(words: list[_Word], word: _Word) -> None:
    """Append `word`, or make it part of the last one: nothing is between them, or blanks beside an @."""
    last = words[-1] if words else None
    if last is not None and (last.end == word.start or last.text.endswith("@") or word.text.startswith("@")):
        text = last.text + word.text if len(last.text) <= _WORD_CHARS_MAX else last.text  # too long to be an address
        words[-1] = _Word(last.start, word.end, text, True)
    else:
        words.append(word)


def _comment_end(text: str, start: int) -> int:
    """Return where the comment that begins at `start` ends, 0 if it never does. Comments nest (RFC 5322 §3.2.2)."""
    depth = 0
    for match in re.compile(r"\\.|[()]", re.DOTALL).finditer(text, start):
        depth += {"(": 1, ")": -1}.get(match[0], 0)
        if not depth:
            return match.end()
    return 0


def _read_word(word: _Word, offset: int) -> ParsedAddresses | None:
    text, start, end = word.text, word.start, word.end
    if len(text) > _WORD_CHARS_MAX:
        return None
    if len(text) > 2 and text[0] == text[-1] and text[0] in "'\"" and "@" in text:  # an address in quotes
        text, start, end = text[1:-1], start + 1, end - 1
    elif not word.plain:
        return None
    address = mailbox(text)
    return ParsedAddresses(start + offset, end + offset, address) if address else None


def _read_angle(content: str, start: int, found: list[ParsedAddresses], unreadable: list[str]) -> None:
    route = _ROUTE.match(content.lstrip())
    if route:
        skipped = len(content) - len(content.lstrip()) + route.end()
        content, start = content[skipped:], start + skipped
    text = content.strip()
    if not text or _NOBODY.fullmatch(text):
        return
    address = mailbox(text)
    if address:
        begin = start + content.index(text)
        found.append(ParsedAddresses(begin, begin + len(text), address))
    elif re.search("[,;:]", text):  # `<a@x, b@x>`, `<undisclosed-recipients:;>`
        inner, wrong = read_list(content, start)
        found.extend(inner)
        unreadable.extend(wrong)
    else:
        unreadable.append(f"<{text}>")


def mailbox(text: str) -> str:
    """Return the address that `text` is, its domain in ASCII; "" if it is none.

    One that a node would refuse is none: for its sake nobody else would get the message.
    """
    try:
        text.encode()  # what was not UTF-8 is a name in nobody knows which character set
        address = repaired(text)
    except ValueError:
        return ""
    local_part, domain = split(address)
    if not address.isprintable() or len(local_part.encode()) > _LOCAL_PART_BYTES_MAX:
        return ""
    if not domain:
        return address
    if not domain.isascii():
        domain = canonical_domain(domain)
    return f"{local_part}@{domain}" if _DOMAIN.fullmatch(domain) else ""
