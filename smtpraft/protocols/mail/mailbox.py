"""Splits, canonicalises and repairs mail addresses and domains.

The SMTP server, `smtpraft sendmail`, delivery and the configuration check all use it. To keep `sendmail`'s start fast
it imports only the standard library; `idna` is loaded for the first non-ASCII domain.
"""

import re
import unicodedata
from bisect import bisect
from functools import lru_cache
from itertools import groupby

TYPE_CHECKING = False  # `sendmail` loads this module, and does without `typing`
if TYPE_CHECKING:
    from typing import Final

DOMAIN_CHARS_MAX: Final = 255  # RFC 5321 §4.5.3.1.2
LABEL_CHARS_MAX: Final = 63  # RFC 1035 §2.3.4
LOCAL_PART_CHARS_MAX: Final = 256  # four times RFC 5321 §4.5.3.1.1; normalising is quadratic in a run of accents
CACHED_MAX: Final = 4096  # entries per cache; text over the limits above is never cached


def or_beyond_ascii(ascii_class: str) -> str:
    """Return a pattern for one character that is in `ascii_class` or is U+00A0 or above (RFC 6531 §3.3).

    It is a negated class, because `re` takes milliseconds to compile a class with a range up to U+10FFFF. It lists
    ranges, because compiling also takes time for each item.
    """
    members = {ord(member) for member in re.findall(ascii_class, bytes(range(0xA0)).decode("latin-1"))}
    runs = [list(run) for is_member, run in groupby(range(0xA0), members.__contains__) if not is_member]
    return "[^" + "".join(f"\\x{run[0]:02x}-\\x{run[-1]:02x}" for run in runs) + "]"


TAG_DELIMITER: Final = "+"
TAG_DELIMITERS_ALLOWED: Final = "+-_.=~"

# These classes are negated like those of `or_beyond_ascii`, and written out to spare `sendmail` its work.
ATOM: Final = r'[^\x00-\x20"(),.:;<>@\[\\\]\x7f-\x9f]+'  # no control, space or special (RFC 5322 §3.2.3)
QUOTED_STRING: Final = r'"(?:[^\x00-\x1f"\\\x7f-\x9f]|\\[ -~])*"'
LABEL_CHARACTER: Final = r"[^\x00-,./:-@\[-^`{-\x9f]"
"""A letter, a digit, `-`, `_`, or a character beyond ASCII. No host name has an underscore, but real domains do."""

_DNS_NAME: Final = re.compile(r"[a-z0-9_-]{1,63}+(?>\.[a-z0-9_-]{1,63}+)*+")
_DIGITS: Final = "abcdefghijklmnopqrstuvwxyz0123456789"  # RFC 3492 §5
_DOT_STRING: Final = re.compile(rf"{ATOM}(?:\.{ATOM})*")
_DOMAIN: Final = re.compile(rf"(?>{LABEL_CHARACTER}++|[.:\[\]])++")

_AROUND: Final = (
    "<> \t\u00a0\u00ad\u200b\u200c\u200d\u200e\u200f\u202a\u202b\u202c\u202d\u202e\u2060\u2066\u2067\u2068\u2069\ufeff"
)
"""Characters stripped around an address. The invisible ones come from copying it out of a web page or spreadsheet."""

# No ordinary address needs these patterns, so they are compiled on first use.
_DOTS: Final = "[.\u3002\uff0e\uff61]"  # RFC 3490 §3.1: all of these separate labels
_LABELS: Final = rf"(?>{LABEL_CHARACTER}++|\.)*+"
_JOINER: Final = "[\u200c\u200d]"
_QUOTED_PAIR: Final = r"\\(.)"
_QUOTABLE: Final = rf"(?>{ATOM}|[. ])++"
_WRAPPED: Final = (  # needs a dotted domain: `"a@b"` alone is a quoted local part
    r"""(?i)(?:mailto:)?(?P<quote>["']?)"""
    rf"(?P<address>{_DOT_STRING.pattern}@{LABEL_CHARACTER}+\.{_DOMAIN.pattern})(?P=quote)"
)


def canonical_domain(domain: str) -> str:
    """Return the form in which domains are compared: lower case, A-labels (RFC 5890), no trailing dot.

    Address literals (RFC 5321 §4.1.3) are normalised too. A name that is too long or has no A-label form is only
    lower-cased: it must still match the `*` route, and the next server may refuse it.
    """
    return _converted(domain) if len(domain) <= DOMAIN_CHARS_MAX else domain.removesuffix(".").lower()


def dns_name(domain: str) -> str:
    """Return the canonical form of `domain` if that is a name of letters, digits, `-` and `_` in DNS; otherwise ""."""
    name = canonical_domain(domain)
    return name if len(name) <= DOMAIN_CHARS_MAX - 2 and _DNS_NAME.fullmatch(name) else ""


@lru_cache(maxsize=CACHED_MAX)
def _converted(domain: str) -> str:
    if domain.startswith("["):
        return _canonical_literal(domain)
    if domain.isascii():
        return domain.removesuffix(".").lower()
    return (_a_labels(domain) or re.sub(_DOTS, ".", domain).lower()).removesuffix(".")


def _a_labels(domain: str) -> str:
    """Return `domain` mapped by UTS #46 and written in A-labels, or "" if it has no such form.

    `idna.encode` and the standard library's codec take milliseconds for a long name, and a client can send one in every
    command. Their registration checks (RFC 5891 §4.2.3) are skipped, as RFC 5891 §5.4 mostly allows for lookups.
    Domains that fail those checks, such as emoji domains, are in use.
    """
    import idna

    try:
        mapped = idna.uts46_remap(domain, std3_rules=False)
    except UnicodeError:
        return ""
    if len(mapped) > DOMAIN_CHARS_MAX or not re.fullmatch(_LABELS, mapped):  # the mapping can produce `>` or a space
        return ""
    labels: list[str] = []
    room = DOMAIN_CHARS_MAX
    for written in mapped.split("."):
        label = written if written.isascii() else _a_label(written)
        room -= len(label) + 1
        if room < 0 or len(label) > LABEL_CHARS_MAX or not label.isascii():
            return ""
        labels.append(label)
    return ".".join(labels)


def _a_label(label: str) -> str:
    """Return the A-label of a mapped label; the label itself if it has none."""
    if len(label) > LABEL_CHARS_MAX or label.startswith("xn--"):
        return label
    if not _has_valid_joiners(label):
        label = unicodedata.normalize("NFC", re.sub(_JOINER, "", label))  # as RFC 3491 §3 did with every joiner
    return label if label.isascii() else f"xn--{_punycode(label)}"


def _has_valid_joiners(label: str) -> bool:
    """True if every zero-width joiner and non-joiner is in a valid context (RFC 5892 Appendix A.1, A.2)."""
    from idna.core import valid_contextj

    try:
        return all(valid_contextj(label, joiner.start()) for joiner in re.finditer(_JOINER, label))
    except ValueError:  # next to a character that is missing from this Python's Unicode tables
        return False


def _punycode(label: str) -> str:
    """Return `label.encode("punycode")` (RFC 3492 §6.3), without that codec's pass over the label per character."""
    places = [place for place, letter in enumerate(label) if letter < "\x80"]  # positions encoded so far
    written = "".join([label[place] for place in places]) + ("-" if places else "")
    last_code, last_index, bias, damping = 0x80, -1, 72, 700
    for code, place in sorted(zip(map(ord, label), range(len(label)), strict=True))[len(places) :]:
        index = bisect(places, place)
        places.insert(index, place)
        rest = delta = (code - last_code) * len(places) + index - last_index - 1
        step = 36 - bias
        while rest >= (threshold := 1 if step < 1 else min(step, 26)):
            rest, digit = divmod(rest - threshold, 36 - threshold)
            written += _DIGITS[threshold + digit]
            step += 36
        written += _DIGITS[rest]
        delta //= damping  # bias adaptation (§6.1)
        delta += delta // len(places)
        bias = 0
        while delta > 455:
            delta //= 35
            bias += 36
        bias += 36 * delta // (delta + 38)
        last_code, last_index, damping = code, index, 2
    return written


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
    r"""Return a local part without its quoting: `"a\\"b"` becomes `a"b`."""
    if len(local_part) > 1 and local_part[0] == '"' and local_part[-1] == '"':
        return "".join(re.split(_QUOTED_PAIR, local_part[1:-1]))
    return local_part


def canonical_address(address: str) -> str:
    """Return the form in which addresses of local domains are compared, so that `Anna@` equals `anna@`.

    Do not use it for other domains: only the domain itself may interpret a local part (RFC 5321 §2.4).
    """
    return _cached_address(address) if len(address) <= LOCAL_PART_CHARS_MAX else _canonical_address(address)


def _canonical_address(address: str) -> str:
    local_part, domain = split(address)
    name = canonical_local_part(local_part)
    return f"{name}@{canonical_domain(domain)}" if domain else name


_cached_address: Final = lru_cache(maxsize=CACHED_MAX)(_canonical_address)


def canonical_local_part(local_part: str) -> str:
    """Return the local part of a local address unquoted, in NFC and in lower case. An overlong one skips NFC."""
    name = unquoted(local_part)
    return (unicodedata.normalize("NFC", name) if len(name) <= LOCAL_PART_CHARS_MAX else name).lower()


def split_tag(local_part: str, delimiters: str = TAG_DELIMITER) -> tuple[str, str]:
    """Return a local part's name, and its tag, which begins with the first character that is one of `delimiters`."""
    name = local_part
    for delimiter in delimiters:
        name = name.partition(delimiter)[0]
    return name, local_part[len(name) :]


def without_tag(key: str, delimiters: str = TAG_DELIMITER) -> str:
    """Return a canonical address without its `+tag`. `delimiters` is `smtp.recipient_delimiter`."""
    local_part, at, domain = key.rpartition("@")
    name, tag = split_tag(local_part, delimiters)
    return f"{name}{at}{domain}" if tag and name else key


def mailbox_names(address: str, delimiters: str = TAG_DELIMITER) -> tuple[str, str]:
    """Return the canonical addresses that stand for `address`: itself, and itself without its `+tag`."""
    key = canonical_address(address)
    return key, without_tag(key, delimiters)


def is_same_mailbox(wanted: str, address: str) -> bool:
    """True if `address` is a spelling of the mailbox that an operator names as `wanted`.

    Case, quoting and the form of the domain do not matter. `ann@` stands for all her tags, and `ann+shop@` for that
    tag alone: an operator who deletes the mail of one tag must not lose the rest.
    """
    return canonical_address(wanted) in mailbox_names(address)


def original_address(orcpt: str) -> str:
    """Return the address in an ORCPT value (RFC 3461 §4.2, RFC 6533 §3). It is not checked."""
    kind, _, address = orcpt.partition(";")
    if kind.lower() == "rfc822" and "+" in address:
        from urllib.parse import unquote  # not at the top: `sendmail` loads this module

        return unquote(address.replace("%", "%25").replace("+", "%"))  # xtext is percent-encoding with `+`
    if kind.lower() == "utf-8":
        return re.sub(r"\\x\{([0-7][0-9A-F])\}", lambda found: chr(int(found[1], 16)), address)
    return address


def repaired(address: str) -> str:
    """Return the RFC 5321 address, with or without a domain, that an old program or device means by `address`.

    Surrounding spaces, angle brackets and quotes are removed, as are `mailto:` and a trailing dot. A local part is
    quoted if it has spaces or misplaced dots, such as some phone carriers once issued (`try..this.@example.net`).

    Raises:
        ValueError: `address` is not recognisable as a single address.
    """
    text = address.strip(_AROUND)
    if (":" in text or text.startswith(("'", '"'))) and (wrapped := re.fullmatch(_WRAPPED, text)):
        text = wrapped["address"]
    local_part, domain = split(text)
    if "@" in text and not _DOMAIN.fullmatch(domain) and not re.fullmatch(QUOTED_STRING, text):
        raise ValueError(f"{address!a} has no domain after its @")
    if not (_DOT_STRING.fullmatch(local_part) or re.fullmatch(QUOTED_STRING, local_part)):
        if not re.fullmatch(_QUOTABLE, local_part):
            raise ValueError(f"{address!a} is not a valid mail address")
        local_part = f'"{local_part}"'
    return f"{local_part}@{domain.removesuffix('.')}" if domain else local_part


def complete(address: str, domain: str) -> str:
    """Return `address` with `domain` added if it has none: `root` becomes `root@domain`."""
    return address if split(address)[1] else f"{address}@{domain}"
