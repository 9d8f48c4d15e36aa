"""Mail addresses as text: one form of a domain for every comparison, and repair of what old programs write.

Used by both doors of mail (the SMTP server, `smtpraft sendmail`), by delivery and by the check of the configuration.
Standard library only, but for `idna`, which is loaded at the first domain beyond ASCII: `sendmail` starts in no time.
"""

from __future__ import annotations

import re
import unicodedata
from functools import lru_cache
from typing import Final


def or_beyond_ascii(ascii_class: str) -> str:
    """Return a regular expression for one character: one of `ascii_class`, or any from U+00A0 on (RFC 6531 §3.3).

    The class is negated: `re` takes milliseconds to compile each class that holds the range up to U+10FFFF.
    """
    is_member = re.compile(ascii_class).match
    return "[^" + "".join(f"\\x{code:02x}" for code in range(0xA0) if not is_member(chr(code))) + "]"


ATOM: Final = or_beyond_ascii("[A-Za-z0-9!#$%&'*+/=?^_`{|}~-]") + "+"
QUOTED_STRING: Final = '"(?:' + or_beyond_ascii(r"[ !#-\[\]-~]") + r'|\\[ -~])*"'
LABEL_CHARACTER: Final = or_beyond_ascii("[A-Za-z0-9_-]")  # no host name has an underscore, but real domains do

_DOTS: Final = re.compile("[.\u3002\uff0e\uff61]")  # RFC 3490 §3.1: all of these separate labels
_DOT_STRING: Final = re.compile(rf"{ATOM}(?:\.{ATOM})*")
_QUOTED_STRING: Final = re.compile(QUOTED_STRING)
_DOMAIN: Final = re.compile(or_beyond_ascii(r"[A-Za-z0-9._:\[\]-]") + "+")
_QUOTABLE: Final = re.compile(or_beyond_ascii("[A-Za-z0-9!#$%&'*+/=?^_`{|}~. -]") + "+")

_AROUND: Final = (
    "<> \t\u00a0\u00ad\u200b\u200c\u200d\u200e\u200f\u202a\u202b\u202c\u202d\u202e\u2060\u2066\u2067\u2068\u2069\ufeff"
)
"""Brackets and blanks; those that nobody sees come along when an address is copied from a page or a table."""
_WRAPPED: Final = re.compile(  # with a whole domain: `"a@b"` alone is the name of somebody here
    rf"""(?:mailto:)?(?P<quote>["']?)(?P<address>{_DOT_STRING.pattern}@{LABEL_CHARACTER}+\.{_DOMAIN.pattern})(?P=quote)""",
    re.IGNORECASE,
)


@lru_cache(maxsize=4096)
def canonical_domain(domain: str) -> str:
    """Return the form in which domains are compared: lower case, A-labels (RFC 5890), no final dot.

    An address literal (RFC 5321 §4.1.3) has one form, too. A label that IDNA refuses is only lowered: an odd domain
    must still match a route for all, and be the next server's to refuse.
    """
    if domain.startswith("["):
        return _canonical_literal(domain)
    if domain.isascii():
        return domain.removesuffix(".").lower()
    return ".".join(_canonical_label(label) for label in _DOTS.split(domain)).removesuffix(".")


def _canonical_label(label: str) -> str:
    if label.isascii():
        return label.lower()
    import idna

    try:
        return idna.encode(label, uts46=True).decode("ascii")
    except (idna.IDNAError, UnicodeError):
        pass
    try:
        return label.encode("idna").decode("ascii").lower()  # RFC 3490 allowed more; such domains (emoji) are in use
    except UnicodeError:
        return unicodedata.normalize("NFC", label).lower()


def _canonical_literal(domain: str) -> str:
    import ipaddress

    text = domain.lower().removesuffix(".")
    try:
        if text.startswith("[ipv6:"):
            return f"[ipv6:{ipaddress.IPv6Address(text[6:-1])}]"
        return f"[{ipaddress.IPv4Address(text[1:-1])}]"
    except ValueError:
        return text


def split(address: str) -> tuple[str, str]:
    """Return (local part, domain) of `address`; the domain is empty when there is none (`postmaster`)."""
    local_part, at, domain = address.rpartition("@")
    if not at or (address[0] == '"' and address[-1] == '"'):
        return address, ""
    return local_part, domain


def unquoted(local_part: str) -> str:
    """Return the name that a local part stands for: `"a\\"b"` is `a"b`."""
    if len(local_part) > 1 and local_part[0] == '"' and local_part[-1] == '"':
        return re.sub(r"\\(.)", r"\1", local_part[1:-1])
    return local_part


@lru_cache(maxsize=4096)
def canonical_address(address: str) -> str:
    """Return the form in which addresses of the domains served here are compared: there, `Anna@` and `anna@` are one.

    Of another domain's addresses only that domain knows (RFC 5321 §2.4).
    """
    local_part, domain = split(address)
    if '"' in local_part or not local_part.isascii():
        local_part = unicodedata.normalize("NFC", unquoted(local_part))
    return f"{local_part.lower()}@{canonical_domain(domain)}" if domain else local_part.lower()


def repaired(address: str) -> str:
    """Return the address of RFC 5321 that an old program or a device means by `address`, with a domain or without.

    Spaces, angle brackets and quotes around it go, `mailto:` before it, and a dot after the domain. A local part with
    dots where none may be, as telephone companies once gave them out (`try..this.@example.net`), or with spaces, gets
    the quotes that it needs.

    Raises:
        ValueError: no single address is recognisable.
    """
    text = address.strip(_AROUND)
    if wrapped := _WRAPPED.fullmatch(text):
        text = wrapped["address"]
    local_part, domain = split(text)
    if "@" in text and not _DOMAIN.fullmatch(domain) and not _QUOTED_STRING.fullmatch(text):
        raise ValueError(f"{address!a} has no domain after its @")
    if not (_DOT_STRING.fullmatch(local_part) or _QUOTED_STRING.fullmatch(local_part)):
        if not _QUOTABLE.fullmatch(local_part):
            raise ValueError(f"{address!a} is no mail address")
        local_part = f'"{local_part}"'
    return f"{local_part}@{domain.removesuffix('.')}" if domain else local_part


def complete(address: str, domain: str) -> str:
    """Return `address` with `domain`, if it has none of its own: `root` is `root@domain`."""
    return address if split(address)[1] else f"{address}@{domain}"
