"""The syntax of an SPF record (RFC 7208 §12), and the expansion of its macros (§7). No I/O; linear time.

    v=spf1 mx/24 -a:%{l}.example.org ip6:2001:db8::/32 redirect=example.net exp=why.example.org
           └───────────────── directives ────────────┘ └────────────── modifiers ─────────────┘

One error anywhere makes the whole record invalid (§4.6).
"""

import re
import socket
import sys
from collections.abc import Mapping
from typing import Final, NamedTuple
from urllib.parse import quote

from smtpraft.runtime.cache import ByteCache
from smtpraft.runtime.pace import Steps, finished

VERSION: Final = "v=spf1"
NAME_CHARS_MAX: Final = 253  # §7.3
CACHE_BYTES_MAX: Final = 4 * 1024 * 1024  # about 2,000 typical records
CACHED_RECORD_BYTES_MAX: Final = 64 * 1024  # larger records are not cached: a few would evict all others
_ENTRY_BYTES: Final = 500  # the memory of a cache entry, without its text and its directives
_DIRECTIVE_BYTES: Final = 250  # the memory of a directive, without the characters of its target

_RESULTS: Final = {"": "pass", "+": "pass", "-": "fail", "~": "softfail", "?": "neutral"}
_ESCAPES: Final = {"%%": "%", "%_": " ", "%-": "%20"}

_PRINTABLE: Final = re.compile(r"[!-~]++")
_MODIFIER: Final = re.compile(r"([a-z][a-z0-9_.-]*+)=(.*)", re.IGNORECASE)
_DIRECTIVE: Final = re.compile(r"([+~?-]?)(all|include|a|mx|ptr|ip4|ip6|exists)([:/].*|)", re.IGNORECASE)
_PREFIXES: Final = re.compile(r"(?:/(0|[1-9][0-9]{0,2}))?(?://(0|[1-9][0-9]{0,2}))?\Z")
_MACRO: Final = re.compile(r"%\{([slodiphv])(?:0*+([1-9][0-9]{0,19}))?(r?)([.+,/_=-]*+)\}|%[%_-]", re.IGNORECASE)
_TOP_LABEL: Final = re.compile(r"(?![0-9]++\Z)[a-z0-9][a-z0-9-]*+(?<!-)", re.IGNORECASE)


class SpfTempError(Exception):
    """A DNS lookup failed (`temperror`, §2.6.6)."""


class SpfPermError(Exception):
    """The records cannot be used (`permerror`, §2.6.7)."""


class SpfDirective(NamedTuple):
    """A mechanism, and the result if it matches."""

    result: str
    mechanism: str
    target: str = ""
    """A domain that may have macros; empty for the record's own."""
    network: bytes = b""
    """The address of `ip4` or `ip6`."""
    ipv4_bits: int = 32
    ipv6_bits: int = 128


class SpfRecord(NamedTuple):
    """A valid record. `redirect` is a domain that may have macros, or empty."""

    directives: list[SpfDirective]
    redirect: str


class SpfRecordCache:
    """The records that were parsed last, by their text. Strangers choose the texts, so the bound is in bytes."""

    def __init__(self) -> None:
        self._records: ByteCache[str, SpfRecord] = ByteCache(CACHE_BYTES_MAX)

    def get(self, text: str) -> SpfRecord | None:
        """Return the record with this text, if it is cached. The caller must not change it."""
        return self._records.get(text)

    def put(self, text: str, record: SpfRecord) -> None:
        """Cache the result of parsing `text`, unless it is too large."""
        size_bytes = _ENTRY_BYTES + 2 * sys.getsizeof(text) + _DIRECTIVE_BYTES * len(record.directives)
        if size_bytes <= CACHED_RECORD_BYTES_MAX:
            self._records.put(text, record, size_bytes)


def is_spf(text: str) -> bool:
    """True if a TXT record is an SPF record (§4.5)."""
    return text[: len(VERSION) + 1].lower() in (VERSION, f"{VERSION} ")


def parse(text: str) -> SpfRecord:
    """Return the terms of an SPF record.

    Raises:
        SpfPermError: a term is invalid. The message quotes it.
    """
    return finished(parsing(text))


def parsing(text: str) -> Steps[SpfRecord]:
    """Like `parse`, with a step for each term."""
    directives = []
    modifiers: dict[str, str] = {}
    for term in filter(None, text.split(" ")[1:]):
        yield
        try:
            if not _PRINTABLE.fullmatch(term):
                raise ValueError("has a character that is not printable ASCII")
            modifier = _MODIFIER.fullmatch(term)
            if modifier is None:
                directives.append(_directive(term))
            elif (name := modifier[1].lower()) in modifiers:
                raise ValueError("repeats a modifier")
            elif name in ("redirect", "exp"):
                modifiers[name] = _domain(modifier[2])
            else:
                _after_macros(modifier[2])  # §6: an unknown modifier is ignored, but must be well-formed
        except ValueError as error:
            raise SpfPermError(f"{term[:100]!r} {error}") from None
    return SpfRecord(directives, modifiers.get("redirect", ""))


def expand(target: str, values: Mapping[str, str]) -> str:
    """Return the name that a domain with macros stands for. `values` has the text of each macro's letter."""

    def text_of(macro: re.Match[str]) -> str:
        letter, count, reverse, delimiters = macro.groups()
        if letter is None:
            return _ESCAPES[macro[0]]
        parts = values[letter.lower()].translate(dict.fromkeys(map(ord, delimiters or "."), "\0")).split("\0")
        text = ".".join((parts[::-1] if reverse else parts)[-int(count or len(parts)) :])
        return quote(text, safe="", errors="replace") if letter.isupper() else text

    name = _MACRO.sub(text_of, target).removesuffix(".")
    return name if len(name) <= NAME_CHARS_MAX else name[-NAME_CHARS_MAX - 1 :].partition(".")[2]


def packed(address: str) -> bytes:
    """Return the 4 or 16 bytes of an IP address; b"" if it is none."""
    try:
        return socket.inet_pton(socket.AF_INET6 if ":" in address else socket.AF_INET, address)
    except OSError:
        return b""


def _directive(term: str) -> SpfDirective:
    found = _DIRECTIVE.fullmatch(term)
    if found is None:
        raise ValueError("is an unknown mechanism")
    result, mechanism, rest = _RESULTS[found[1]], found[2].lower(), found[3]
    if not rest and mechanism in ("all", "a", "mx", "ptr"):
        return SpfDirective(result, mechanism)
    if mechanism == "all":
        raise ValueError("takes no argument")
    if mechanism in ("include", "exists", "ptr"):
        return SpfDirective(result, mechanism, _domain(_argument(rest)))
    prefixes = _PREFIXES.search(rest, max(0, len(rest) - len("/128//128")))
    assert prefixes is not None, "the end of the text matches"
    rest, (first, second) = rest[: prefixes.start()], prefixes.groups()
    if mechanism in ("a", "mx"):
        target = rest and _domain(_argument(rest))
        return SpfDirective(result, mechanism, target, b"", _bits(first, 32), _bits(second, 128))
    network = packed(_argument(rest))
    if second or len(network) != (4 if mechanism == "ip4" else 16):
        raise ValueError(f"is not an IPv{mechanism[-1]} network")
    bits = _bits(first, 8 * len(network))
    return SpfDirective(result, mechanism, "", network, bits, bits)


def _argument(text: str) -> str:
    if not text.startswith(":"):
        raise ValueError("lacks a colon and an argument")
    return text[1:]


def _bits(digits: str | None, bits_max: int) -> int:
    if (bits := int(digits or bits_max)) > bits_max:
        raise ValueError(f"has a prefix length above {bits_max}")
    return bits


def _domain(text: str) -> str:
    """Return `text` if it is a `domain-spec`, which ends in a macro, or in a dot and a label that is not a number."""
    end = _after_macros(text)
    _, dot, label = end.removesuffix(".").rpartition(".")
    if not text or (end and not (dot and _TOP_LABEL.fullmatch(label))):
        raise ValueError("does not name a domain")
    return text


def _after_macros(text: str) -> str:
    """Check the macros of `text`, and return what follows the last one."""
    literals = _MACRO.sub(" ", text)
    if "%" in literals:
        raise ValueError("has an invalid macro")
    return literals.rpartition(" ")[2]
