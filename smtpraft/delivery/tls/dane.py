"""Match a server's certificate against what DNS publishes for it (RFC 7672). No I/O.

    usage 3, DANE-EE    the certificate itself. Neither its names nor its dates count (§3.1.1)
    usage 2, DANE-TA    one that vouches for it, from the chain that the server sent. All are in date, and the
                        server's own has one of the names (§3.1.2)

A chain is in DER, the server's own certificate first.
"""

from __future__ import annotations

import datetime as dt
import hashlib
from collections.abc import Callable, Sequence
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import Encoding

from smtpraft.delivery.tls.demand import Tlsa
from smtpraft.delivery.tls.failure import EXPIRED, TlsFailed, other_name
from smtpraft.tls.certificate import is_for, names_of, public_key

EE: Final = 3
TA: Final = 2
CHAIN_MAX: Final = 10  # signatures that a stranger may have us check

_FORMS: Final[dict[int, Callable[[bytes], bytes]]] = {
    0: lambda data: data,
    1: lambda data: hashlib.sha256(data).digest(),
    2: lambda data: hashlib.sha512(data).digest(),
}


def check(records: Sequence[Tlsa], chain: Sequence[bytes], names: Sequence[str], now: dt.datetime) -> None:
    """Return if one of the `records` vouches for the server.

    Raises:
        TlsFailed: none does.
    """
    if not chain:
        raise TlsFailed("it sent no certificate")
    try:
        if any(record.usage == EE and _matches(record, chain[0]) for record in records):
            return
        _check_chain([record for record in records if record.usage == TA], chain, names, now)
    except (ValueError, UnsupportedAlgorithm) as error:
        raise TlsFailed(f"its certificate cannot be read: {error}") from None


def _matches(record: Tlsa, certificate: bytes) -> bool:
    return _FORMS[record.matching](public_key(certificate) if record.selector else certificate) == record.data


def _check_chain(records: Sequence[Tlsa], chain: Sequence[bytes], names: Sequence[str], now: dt.datetime) -> None:
    """Go from the server's certificate to those that vouch for it, and for them, until a record matches one."""
    # An authority may be in DNS as a whole, and then the server need not send it.
    published = [record.data for record in records if (record.selector, record.matching) == (0, 0)]
    others = [*chain[1:CHAIN_MAX], *published] if records else []
    unused = [x509.load_der_x509_certificate(data) for data in dict.fromkeys(others)]
    reached = [(x509.load_der_x509_certificate(chain[0]), 0)]
    for subject, below in reached:  # grows meanwhile
        for issuer in [other for other in unused if _vouches(other, subject, below)]:
            unused.remove(issuer)
            reached.append((issuer, below + 1))
            if any(_matches(record, issuer.public_bytes(Encoding.DER)) for record in records):
                _check_own(reached[0][0], names, now)
                if not _is_in_date(issuer, now):
                    raise TlsFailed("the authority in its TLSA records has expired, or is not valid yet", EXPIRED)
                return
            if not _is_in_date(issuer, now):
                reached.pop()
    raise TlsFailed("its certificate matches none of the TLSA records")


def _vouches(issuer: x509.Certificate, subject: x509.Certificate, below: int) -> bool:
    """Return whether `issuer` is an authority and has signed `subject`, which has `below` authorities under it."""
    try:
        rights = issuer.extensions.get_extension_for_class(x509.BasicConstraints).value
        if not rights.ca or (rights.path_length is not None and rights.path_length < below):
            return False
        subject.verify_directly_issued_by(issuer)
    except (x509.ExtensionNotFound, InvalidSignature, ValueError, TypeError):
        return False
    return True


def _check_own(certificate: x509.Certificate, names: Sequence[str], now: dt.datetime) -> None:
    if not _is_in_date(certificate, now):
        raise TlsFailed("its certificate has expired, or is not valid yet", EXPIRED)
    certified = names_of(certificate)
    if not is_for(certified, names):
        raise other_name(certified, names)


def _is_in_date(certificate: x509.Certificate, now: dt.datetime) -> bool:
    return certificate.not_valid_before_utc <= now <= certificate.not_valid_after_utc
