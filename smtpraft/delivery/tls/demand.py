"""What a session with one server must reach before any mail is said there. No I/O.

What the far side, or our own configuration, asks for decides:

    policy found                        use         check
    usable TLSA records                 REQUIRED    DANE       one of `tlsa` matches; no CA is asked (RFC 7672)
    MTA-STS "enforce", a smart host     REQUIRED    NAMES      a CA that we trust vouches for one of `names`
    TLSA records, none usable           REQUIRED    NOTHING    RFC 7672 §2.2
    none, or MTA-STS "testing"          OFFERED     NOTHING    without TLS if it is not offered, or fails
    delivery.tls = "off"                NEVER       NOTHING
"""

from __future__ import annotations

import enum
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple

MTA_STS: Final = "mta-sts"
NAMES_MAX: Final = 1000  # of a certificate, that are compared; public authorities issue up to 250


class Use(enum.Enum):
    """TLS with a server."""

    NEVER = "never"
    OFFERED = "if offered"
    REQUIRED = "required"


class Check(enum.Enum):
    """What its certificate must prove."""

    NOTHING = "nothing"
    NAMES = "names"
    DANE = "dane"


class Tlsa(NamedTuple):
    """One TLSA record (RFC 6698 §2.1)."""

    usage: int
    selector: int
    matching: int
    data: bytes


@dataclass(frozen=True, slots=True)
class TlsDemand:
    """What one server must show."""

    use: Use = Use.OFFERED
    check: Check = Check.NOTHING
    names: tuple[str, ...] = ()
    """The server is asked for the first one (SNI). Its certificate must have one of them with NAMES, and with DANE
    where a record names an authority (DANE-TA)."""
    tlsa: tuple[Tlsa, ...] = ()
    """Usable records, see `records_to_check`."""
    implicit: bool = False
    """TLS from the first byte (`smtps`, port 465)."""
    source: str = ""
    """Who demands it, for log and trace: "dane", "mta-sts", "route"; "" if nobody does."""

    @property
    def accepts_common_name(self) -> bool:
        """True if the subject's CN counts in a certificate without alternative names. Not so in RFC 8461 §4.2."""
        return self.source != MTA_STS


PLAIN_TEXT: Final = "plain"
"""What a session without TLS has reached, in words; one with TLS: its version and one of `PROOFS`, "TLSv1.3 dane"."""
PROOFS: Final = {Check.NOTHING: "unverified", Check.NAMES: "verified", Check.DANE: "dane"}

IF_OFFERED: Final = TlsDemand()
PLAIN: Final = TlsDemand(Use.NEVER)


def usable(record: Tlsa) -> bool:
    """Return whether `record` can be checked; RFC 7672 §3.1.3: usages 0 and 1 are not for SMTP."""
    lengths = {0: len(record.data) or 1, 1: 32, 2: 64}
    return record.usage in (2, 3) and record.selector in (0, 1) and lengths.get(record.matching) == len(record.data)


def records_to_check(published: Iterable[Tlsa]) -> tuple[Tlsa, ...]:
    """Return the usable records; of the digests for one usage and selector, only the strongest (RFC 7671 §9)."""
    records = [record for record in published if usable(record)]
    with_sha512 = {record[:2] for record in records if record.matching == 2}
    return tuple(record for record in records if record.matching != 1 or record[:2] not in with_sha512)
