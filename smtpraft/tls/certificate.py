"""Reads the names and the public key from a server certificate, and matches host names against it. No I/O."""

from __future__ import annotations

import contextlib
import ipaddress
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from cryptography.x509 import Certificate

_VERSION: Final = b"\xa0"  # the tag [0]; absent in version 1 certificates
_FIELDS_BEFORE_KEY: Final = 5  # serial number, algorithm, issuer, validity, subject (RFC 5280 §4.1)

_SHARED_NAME_LABELS: Final = ("mail", "smtp", "submission")


def is_for(certified: Iterable[str], wanted: Sequence[str]) -> bool:
    """True if a certificate for the names `certified` is valid for any name in `wanted`.

    In `*.example.org` the wildcard matches exactly one label (RFC 6125 §6.4.3). IP addresses are compared by value.
    """
    certified = {_canonical(name) for name in certified}
    for name in wanted:
        name = _canonical(name)
        if name in certified:
            return True
        _, dot, parent = name.partition(".")
        if "." in parent and not _is_address(name) and f"*{dot}{parent}" in certified:
            return True
    return False


def names_of(certificate: Certificate) -> list[str]:
    """Return a certificate's DNS names, or the subject's common names if it has none (RFC 6125 §6.4.4)."""
    from cryptography import x509  # imported late: it takes 0.1 s, and is needed only with a certificate

    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        if certified := names.get_values_for_type(x509.DNSName):
            return certified
    except x509.ExtensionNotFound:
        pass
    return [str(name.value) for name in certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)]


def client_facing_name(certified: Iterable[str], hostname: str) -> str:
    """Return the server name that users should enter in their mail programs.

    That is a certified name shared by all nodes, such as `mail.example.org`, if there is one; otherwise `hostname`.
    """
    names = [name.lower() for name in certified]
    return next((name for word in _SHARED_NAME_LABELS for name in names if name.startswith(f"{word}.")), hostname)


def _canonical(name: str) -> str:
    if _is_address(name):
        with contextlib.suppress(ValueError):
            return str(ipaddress.ip_address(name))
    return name.lower().removesuffix(".")


def _is_address(name: str) -> bool:
    return ":" in name or name.replace(".", "").isdigit()


def public_key(certificate: bytes) -> bytes:
    """Return the exact SubjectPublicKeyInfo bytes of a DER certificate, as TLSA records hash them.

    Raises:
        ValueError: the input is not a certificate.
    """
    start, end = next(_elements(certificate, 0, len(certificate)), (0, 0))  # Certificate
    start, end = next(_elements(certificate, start, end), (0, 0))  # TBSCertificate
    fields = list(_elements(certificate, start, end))
    position = _FIELDS_BEFORE_KEY + (certificate[start : start + 1] == _VERSION)
    if len(fields) <= position:
        raise ValueError("not a certificate: it has no key")
    return certificate[fields[position - 1][1] : fields[position][1]]


def _elements(data: bytes, start: int, end: int) -> Iterator[tuple[int, int]]:
    """Yield where the content of each DER element between `start` and `end` begins and ends."""
    while start < end:
        length = data[start + 1 : start + 2]
        if not length:
            raise ValueError("not a certificate: it is truncated")
        at = start + 2
        size = length[0]
        if size & 0x80:
            count = size & 0x7F
            size = int.from_bytes(data[at : at + count], "big")
            at += count
        if at + size > end:
            raise ValueError("not a certificate: it is truncated")
        yield at, at + size
        start = at + size
