"""A lenient parser for the address lists in To, Cc and Bcc and on the command line.

Each address is parsed on its own, so a stray comma, a semicolon, an odd name or a missing quote does not affect the
others. Unparsable pieces are returned for the caller to report; an address is never guessed. The standard library's
parser rejects the whole list instead, in ways that differ between Python releases.
"""

import re

from smtpraft.protocols.mail.mailbox import canonical_domain, repaired, split

TYPE_CHECKING = False  # `sendmail` loads this module, and does without `typing`
if TYPE_CHECKING:
    from typing import Final

_QUOTED: Final = r'"(?>[^"\\]|\\.){0,1000}+"'  # bounded, because each unclosed quote scans ahead
_TOKEN: Final = re.compile(
    rf"""
      (?P<quoted>{_QUOTED})
    | (?P<encoded>=\?[^?\s]+\?[A-Za-z]\?[^?]*\?=)     # RFC 2047; its text may hold commas, and never an address
    | (?P<angle><(?>[^<>"]|{_QUOTED}){{0,1000}}+>|<[^<>,;]*)  # the second one has lost its end
    | (?P<literal>(?<=@)\[[^\[\]\s]*\])               # user@[IPv6:::1]
    | (?P<separator>[,;])
    | (?P<colon>:)
    | (?P<blank>[\s>]+)
    | (?P<text>[^\s"(),:;<>=@\\]+|\\["\\]|.)          # an escaped quote opens nothing
    """,
    re.VERBOSE | re.DOTALL,
)
_LABEL: Final = r"(?!-)[\w-]{1,63}+(?<!-)"  # RFC 1035 §2.3.4
_DOMAIN: Final = re.compile(rf"(?=.{{1,255}}\Z){_LABEL}(?:\.{_LABEL})*|\[[0-9A-Za-z:.]+\]", re.ASCII)
_LOCAL_PART_BYTES_MAX: Final = 255  # the same limit as the SMTP server's
_WORD_CHARS_MAX: Final = 1024  # twice the longest address
_ROUTE: Final = re.compile(r"(?:@[^:]*|mailto):", re.IGNORECASE)  # RFC 5321 §4.1.2: a source route is ignored
_UNCLOSED_MAX: Final = 3  # each unclosed "(" scans the rest of the text, so later ones count as plain text
_UNDISCLOSED: Final = r'(?i)undisclosed[- ]recipients?|"undisclosed[- ]recipients?:?;?"(?:@.*)?'


class ParsedAddresses:
    """An address and its offsets in the text, without display name or brackets. It may lack a domain."""

    def __init__(self, start: int, end: int, address: str) -> None:
        self.start: Final = start
        self.end: Final = end
        self.address: Final = address


class _Word:
    def __init__(self, start: int, end: int, text: str, plain: bool) -> None:
        self.start: Final = start
        self.end: Final = end
        self.text: Final = text
        self.plain: Final = plain
        """False for a lone quoted string or encoded word, which is a display name unless a domain follows."""


def read_list(text: str, offset: int = 0) -> tuple[list[ParsedAddresses], list[str]]:
    """Return the addresses in `text`, in order, and the pieces that could not be parsed as addresses.

    Group names, comments, source routes and empty list items are skipped. `offset` is added to all offsets.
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
        elif words and not _is_undisclosed(piece):
            addresses = [_read_word(word, offset) for word in words]
            if len(words) > 1 and not all("@" in word.text for word in words):
                addresses = [None]  # `Joe Smith` is not an address; `Joe Smith joe@x` lacks brackets or quotes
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


def _is_undisclosed(text: str) -> bool:
    """True for the empty group `undisclosed-recipients:;`, in a form in which programs have made it an address."""
    return "und" in text.lower() and re.fullmatch(_UNDISCLOSED, text) is not None  # most calls compile no pattern


def _add(words: list[_Word], word: _Word) -> None:
    """Append `word`, or merge it into the previous word if they touch or only blanks next to an @ separate them."""
    last = words[-1] if words else None
    if last is not None and (last.end == word.start or last.text.endswith("@") or word.text.startswith("@")):
        text = last.text + word.text if len(last.text) <= _WORD_CHARS_MAX else last.text  # too long to be an address
        words[-1] = _Word(last.start, word.end, text, True)
    else:
        words.append(word)


def _comment_end(text: str, start: int) -> int:
    """Return the end of the comment that begins at `start`, or 0 if it is unclosed. Comments nest (RFC 5322 §3.2.2)."""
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
    if not text or _is_undisclosed(text):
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
    """Return `text` as an address with an ASCII domain, or "" if it is not a valid address.

    An address that a node would refuse counts as invalid.
    """
    try:
        text.encode()  # fails if the input was not UTF-8, and then its charset is unknown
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
