"""Header fields in UTF-8, written in ASCII for servers that take no other: RFC 2047 in text and names, RFC 2231 in
parameters, A-labels in domains.

    Subject: Grüße aus Rom                    Subject: =?utf-8?q?Gr=C3=BC=C3=9Fe?= aus Rom
    From: Jürgen <j@bücher.example>           From: =?utf-8?q?J=C3=BCrgen?= <j@xn--bcher-kva.example>
    To: jürgen@example.org                    To: =?utf-8?q?j=C3=BCrgen=40example=2Eorg?= :;
    Content-Type: image/png; name="ä.png"     Content-Type: image/png; name*=utf-8''%C3%A4.png

An address whose local part is not ASCII has no such form. It becomes a group without members that bears its name
(RFC 6857 §3.1.8): everybody can read it, and nobody answers to somebody else. Words in ASCII stay as they are.
"""

from __future__ import annotations

import binascii
import re
from collections.abc import Callable
from typing import Final

from smtpraft.delivery import addresses
from smtpraft.delivery.content.lines import masked
from smtpraft.mail import header

FIELD_BYTES_MAX: Final = 128 * 1024  # Postfix cuts a field at 100 KiB (`header_size_limit`)
WORD_CHARS_MAX: Final = 75  # RFC 2047 §2
LINE_CHARS_MAX: Final = 76
PARAMETER_CHARS_MAX: Final = 50

_SAFE: Final = frozenset(b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789!*+-/")  # in a phrase too
_UNRESERVED: Final = _SAFE - frozenset(b"*/") | frozenset(b"._~")
_Q: Final = tuple(chr(octet) if octet in _SAFE else "_" if octet == 0x20 else f"={octet:02X}" for octet in range(256))
_SURROGATE: Final = re.compile("[\ud800-\udfff]")
_QUOTED_PAIR: Final = re.compile(r"\\(.)")
_ENCODED_WORD: Final = re.compile(r"=\?[^?\s]+\?[^?\s]+\?[^?\s]*\?=")

_ADDRESSES: Final = frozenset(
    b"from sender reply-to to cc bcc resent-from resent-sender resent-reply-to resent-to resent-cc errors-to "
    b"return-receipt-to disposition-notification-to mail-followup-to mail-reply-to delivered-to x-original-to".split()
)
_IDS: Final = frozenset((b"message-id", b"resent-message-id", b"in-reply-to", b"references", b"return-path"))
_KEPT: Final = re.compile(
    rb"(?:dkim|domainkey)-signature|arc-.*|authentication-results|content-(?:id|transfer-encoding)|mime-version|date"
    rb"|list-(?!id$).*"
)
"""Neither text nor addresses: a word in other letters would be another value."""

# An escaped quote or parenthesis opens nothing, also outside quotes. So the search for a closing one never passes an
# opening one, and no text is searched twice.
_IN_QUOTES: Final = r'[^"\\]*+(?:\\.[^"\\]*+)*'
_TOKEN: Final = re.compile(
    r"(?P<comment>\([^()\\]*+(?:\\.[^()\\]*+)*\))|(?P<angle><[^<>]*+>)|(?P<mark>[,;:])"
    rf"""|"{_IN_QUOTES}"|\\["(\\]|[^"(<,;:\\]+|.""",
    re.DOTALL,
)
_QUOTED: Final = re.compile(rf'\\["\\]|"({_IN_QUOTES})"', re.DOTALL)
_PARAMETER: Final = re.compile(
    r""";[ \t]*([^\s=;*"]{1,99})[ \t]*=[ \t]*("(?:[^"\\]|\\.){0,998}"|[^\s;"](?:[^;"]{0,998}[^\s;"])?)"""
)
_DOMAIN: Final = re.compile(r'(?<=@)[^\s<>@,;()"]{1,255}')
_FOR: Final = re.compile(r"(?<![ \t])[ \t]++for[ \t]++[^\s;]*+(?=[ \t]*+;)")


def in_ascii(field: bytes, *, certainly: bool = False) -> bytes:
    """Return the field in ASCII; unchanged if it has no such form, is not UTF-8, or is over `FIELD_BYTES_MAX`.

    `certainly`: for a copy that must be ASCII. What has no form loses its octets above 127, each to a `?`.
    """
    if field.isascii():
        return field
    if len(field) > FIELD_BYTES_MAX:
        return masked(field) if certainly else field
    name = header.name(field)
    text = field.decode("utf-8", "surrogateescape")
    if name and (certainly or not _is_foreign(text)) and not _KEPT.fullmatch(name):
        label, _, value = text.partition(":")
        written = _writer(name)(value.replace("\r\n", "").rstrip(" \t"))
        if written.isascii():
            return _filled(f"{label}:{written}").encode("ascii") + (b"\r\n" if field.endswith(b"\n") else b"")
    return masked(field) if certainly else field


def encoded_words(text: str) -> str:
    """Return `text` as encoded words with blanks between them, which readers take out; no character is cut in two."""
    octets = text.encode("utf-8", "surrogateescape")
    charset = "unknown-8bit" if _is_foreign(text) else "utf-8"  # RFC 1428 §3
    room = WORD_CHARS_MAX - len(f"=?{charset}?q??=")
    quoted = _q(octets)
    if len(quoted) <= room:  # one word, which people can read
        return f"=?{charset}?q?{quoted}?="
    base64 = len(quoted) > len(octets) * 4 // 3
    words: list[str] = []
    waiting: list[bytes] = []
    used = 0
    for character in text:
        one = character.encode("utf-8", "surrogateescape")
        size = len(one) if base64 else len(_q(one))
        if used + size > (room // 4 * 3 if base64 else room):
            words.append(_word(charset, b"".join(waiting), base64))
            waiting, used = [], 0
        waiting.append(one)
        used += size
    words.append(_word(charset, b"".join(waiting), base64))
    return " ".join(words)


def _word(charset: str, octets: bytes, base64: bool) -> str:
    if base64:
        return f"=?{charset}?b?{binascii.b2a_base64(octets, newline=False).decode('ascii')}?="
    return f"=?{charset}?q?{_q(octets)}?="


def _q(octets: bytes) -> str:
    return octets.decode("latin-1").translate(_Q)


def _is_foreign(text: str) -> bool:
    """Return whether `text` was not UTF-8 (it holds half surrogate pairs)."""
    return _SURROGATE.search(text) is not None


def _unescaped(text: str) -> str:
    """Return the inside of a quoted string without its backslashes."""
    return "".join(_QUOTED_PAIR.split(text))


def _writer(name: bytes) -> Callable[[str], str]:
    if name in _ADDRESSES:
        return _addresses
    if name in _IDS:
        return _with_ascii_domains
    if name == b"received":
        return _trace
    return _parameters if name in (b"content-type", b"content-disposition") else _text


def _text(value: str) -> str:
    """Encode the words that need it. A blank between two encoded words vanishes, so it goes into the second."""
    out: list[str] = []
    before = ""  # "ours", "theirs" or "": what the last word was
    blank = ""
    for piece in re.split(r"([ \t]+)", value):
        if not piece or piece.isspace():
            blank += piece
        elif not piece.isascii():
            out.append(" " + encoded_words(blank + piece) if before else blank + encoded_words(piece))
            before, blank = "ours", ""
        elif _ENCODED_WORD.fullmatch(piece):
            out.append(f" {encoded_words(blank)} {piece}" if before == "ours" else blank + piece)
            before, blank = "theirs", ""
        else:
            out.append(blank + piece)
            before = blank = ""
    return "".join(out) + blank


def _addresses(value: str) -> str:
    out: list[str] = []
    start = 0  # of a name, or of an address without angle brackets
    for token in _TOKEN.finditer(value):
        kind, text = token.lastgroup, token[0]
        if kind is None:
            continue
        out.append(_name_or_address(value[start : token.start()]))
        start = token.end()
        if text.isascii():
            out.append(text)
        elif kind == "comment":
            out.append(f"({encoded_words(text[1:-1])})")
        else:
            plain = addresses.downgraded(text[1:-1].strip())
            out.append(f"<{plain}>" if plain else f"{encoded_words(text[1:-1])} :;")
    out.append(_name_or_address(value[start:]))
    return "".join(out)


def _name_or_address(text: str) -> str:
    if text.isascii():
        return text
    core = text.strip(" \t")
    before, _, after = text.partition(core)
    if "@" in core and not re.search(r'[\s"]', core):
        plain = addresses.downgraded(core)
        return f"{before}{plain or encoded_words(core) + ' :;'}{after}"
    unquoted = _QUOTED.sub(lambda quoted: quoted[0] if quoted[1] is None else _unescaped(quoted[1]), core)
    return before + encoded_words(unquoted) + after


def _with_ascii_domains(value: str) -> str:
    return _DOMAIN.sub(
        lambda domain: domain[0] if domain[0].isascii() else addresses.canonical_domain(domain[0]), value
    )


def _trace(value: str) -> str:
    """The `for` of a `Received:` line is optional (RFC 5321 §4.4); the rest of it has names of hosts."""
    value = _with_ascii_domains(value)
    return _FOR.sub(lambda clause: clause[0] if clause[0].isascii() else "", value)


def _parameters(value: str) -> str:
    """RFC 2231: long values go in sections."""

    def written(parameter: re.Match[str]) -> str:
        name, text = parameter[1], parameter[2]
        if text.isascii() or name.lower() == "boundary":
            return parameter[0]
        if text.startswith('"'):
            text = _unescaped(text[1:-1])
        octets = text.encode("utf-8", "surrogateescape")
        characters = [chr(octet) if octet in _UNRESERVED else f"%{octet:02X}" for octet in octets]
        sections = [""]
        for character in characters:
            if len(sections[-1]) + len(character) > PARAMETER_CHARS_MAX:
                sections.append("")
            sections[-1] += character
        sections[0] = ("''" if _is_foreign(text) else "utf-8''") + sections[0]
        if len(sections) == 1:
            return f"; {name}*={sections[0]}"
        return "".join([f"; {name}*{number}*={section}" for number, section in enumerate(sections)])

    return _PARAMETER.sub(written, value)


def _filled(field: str) -> str:
    """Return the field in lines of 76 characters, broken before blanks only, and not right behind its name."""
    lines = [""]
    for piece in re.findall(r"[ \t]*+[^ \t]+", field.rstrip(" \t")):
        is_name = len(lines) == 1 and lines[0].find(":") == len(lines[0]) - 1
        if len(lines[-1]) + len(piece) > LINE_CHARS_MAX and not is_name:
            lines.append("")
        lines[-1] += piece
    return "\r\n".join(lines)
