"""DNS messages (RFC 1035 §4), as far as mail asks and is answered. No I/O.

    question    id u16 | flags u16 | counts 4 x u16 | name, type u16, class u16 | OPT: EDNS, 1232 bytes, DO
    answer      the same header | the question | records: name, type u16, class u16, TTL u32, length u16, data

With mail for thousands of domains half of a node's work is DNS, and dnspython takes three times as long for a question.
What does not come out whole here (a truncated answer, a strange one) is asked again by it.
"""

from __future__ import annotations

import ipaddress
import struct
from typing import Final, NamedTuple

TYPES: Final = {"A": 1, "CNAME": 5, "SOA": 6, "PTR": 12, "MX": 15, "TXT": 16, "AAAA": 28, "TLSA": 52}
PAYLOAD_BYTES: Final = 1232  # what passes every network whole

NO_ERROR: Final = 0
NO_NAME: Final = 3

_NAME_AT: Final = {TYPES["MX"]: 2, TYPES["PTR"]: 0}
"""Where a name begins in the data, which may be written in short."""
_HEADER: Final = struct.Struct(">HHHHHH")
_RECORD: Final = struct.Struct(">HHIH")
_FLAGS: Final = 0x0120  # RD: recurse, AD: we understand it
_OPT: Final = b"\0" + struct.pack(">HHIH", 41, PAYLOAD_BYTES, 0x8000, 0)  # DO: with signatures
_IN: Final = 1
_CHAIN_MAX: Final = 16  # of CNAMEs, as resolvers follow them
_JUMPS_MAX: Final = 64


class Odd(ValueError):
    """The message is not one that this module reads."""


class DnsAnswer(NamedTuple):
    """What a name server said."""

    code: int
    authentic: bool
    """The AD bit."""
    name: str
    """Where the records stand, after all CNAMEs."""
    records: tuple[bytes, ...]
    """The data of those of the type that was asked for, with whole names."""
    ttl_s: int
    """Of the records and all that led there, the least; of a denial what RFC 2308 §5 says, -1 without a SOA record."""


def question(id: int, name: str, type: str) -> bytes:
    """Return the message that asks for `type` records of `name`.

    Raises:
        ValueError: no domain can be called so.
    """
    return b"".join((_HEADER.pack(id, _FLAGS, 1, 0, 0, 1), wire_name(name), struct.pack(">HH", TYPES[type], _IN), _OPT))


def wire_name(name: str) -> bytes:
    """Return a name as it stands in a message; "" is the root.

    Raises:
        ValueError: no domain can be called so.
    """
    labels = [label.encode("ascii") for label in name.removesuffix(".").split(".")] if name else []
    if not all(0 < len(label) < 64 for label in labels) or sum(map(len, labels)) + len(labels) > 254:
        raise ValueError(f"{name!r} is no domain")
    return b"".join(bytes((len(label),)) + label for label in labels) + b"\0"


def read(message: bytes, id: int, name: str, type: str) -> DnsAnswer:
    """Return what `message` answers to that question.

    Raises:
        Odd: it is no answer to it, is truncated, or broken.
    """
    try:
        return _read(message, id, name.removesuffix(".").lower(), TYPES[type])
    except (struct.error, IndexError, UnicodeDecodeError) as error:
        raise Odd(str(error)) from None


def _read(message: bytes, id: int, name: str, type: int) -> DnsAnswer:
    found_id, flags, questions, answers, authorities, _ = _HEADER.unpack_from(message)
    if found_id != id or flags & 0xFA00 != 0x8000 or questions != 1:  # an answer, a plain query, not truncated
        raise Odd("no whole answer")
    asked, at = _name(message, _HEADER.size)
    if asked != name or struct.unpack_from(">HH", message, at) != (type, _IN):
        raise Odd("an answer to something else")
    at += 4
    data: dict[str, list[tuple[int, bytes]]] = {}
    aliases: dict[str, tuple[int, str]] = {}
    for _ in range(answers):
        owner, at = _name(message, at)
        kind, class_, ttl_s, length = _RECORD.unpack_from(message, at)
        at += _RECORD.size
        if class_ == _IN and kind == type:
            data.setdefault(owner, []).append((ttl_s, _data(message, at, length, type)))
        elif class_ == _IN and kind == TYPES["CNAME"]:
            aliases[owner] = ttl_s, _name(message, at)[0]
        at += length
        if at > len(message):
            raise Odd("it ends too early")
    ttls = [1 << 31]
    for _ in range(_CHAIN_MAX):
        if name not in aliases or name in data:
            break
        ttl_s, name = aliases[name]
        ttls.append(ttl_s)
    code, authentic = flags & 15, bool(flags & 0x20)
    if name in data:
        ttls += [ttl_s for ttl_s, _ in data[name]]
        return DnsAnswer(code, authentic, name, tuple(content for _, content in data[name]), min(ttls))
    return DnsAnswer(code, authentic, name, (), _denied_s(message, at, authorities))


def _denied_s(message: bytes, at: int, authorities: int) -> int:
    for _ in range(authorities):
        _, at = _name(message, at)
        kind, _, ttl_s, length = _RECORD.unpack_from(message, at)
        at += _RECORD.size
        if kind == TYPES["SOA"]:
            (least_s,) = struct.unpack_from(">I", message, at + length - 4)
            return min(ttl_s, int(least_s))
        at += length
    return -1


def _data(message: bytes, at: int, length: int, type: int) -> bytes:
    """Return a record's data, with a whole name in it."""
    content = message[at : at + length]
    if len(content) != length:
        raise Odd("it ends too early")
    if type not in _NAME_AT:
        return content
    before = _NAME_AT[type]
    return content[:before] + wire_name(_name(message, at + before)[0])


def _name(message: bytes, at: int) -> tuple[str, int]:
    """Return a name in lower case, and where it ends; a part of it may stand elsewhere in the message."""
    labels: list[str] = []
    end = 0
    for _ in range(_JUMPS_MAX + 128):
        length = message[at]
        if length >= 0xC0:
            end = end or at + 2
            at = (length & 0x3F) << 8 | message[at + 1]
            continue
        if length > 63:
            raise Odd("a label of an unknown kind")
        at += 1
        if not length:
            return ".".join(labels), end or at
        label = message[at : at + length].decode("ascii").lower()
        if "." in label or len(label) != length or not label.isprintable():
            raise Odd("a strange name")
        labels.append(label)
        at += length
    raise Odd("a name without end")


# --- Data of records


def exchanger(data: bytes) -> tuple[int, str]:
    """Return (preference, host) of an MX record; "" is the root."""
    return int.from_bytes(data[:2], "big"), _name(data, 2)[0]


def pointer(data: bytes) -> str:
    """Return the name in a PTR record."""
    return _name(data, 0)[0]


def address(data: bytes) -> str:
    """Return the address of an A or AAAA record."""
    if len(data) not in (4, 16):
        raise Odd("an address of another length")
    return str(ipaddress.ip_address(data))


def text(data: bytes) -> str:
    """Return the text of a TXT record, its pieces joined."""
    pieces = []
    at = 0
    while at < len(data):
        pieces.append(data[at + 1 : at + 1 + data[at]])
        at += 1 + data[at]
    return b"".join(pieces).decode("utf-8", "replace")
