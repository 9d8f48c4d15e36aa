"""What a server's certificate says: the names that it is for, and its key. No I/O."""

from __future__ import annotations

import contextlib
import ipaddress
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from cryptography.x509 import Certificate

_VERSION: Final = b"\xa0"  # [0], which the oldest certificates leave out
_FIELDS_BEFORE_KEY: Final = 5  # serial number, algorithm, issuer, validity, subject (RFC 5280 §4.1)

_FOR_PEOPLE: Final = ("mail", "smtp", "submission")


def is_for(certified: Iterable[str], wanted: Sequence[str]) -> bool:
    """Return whether a certificate for the names `certified` is one for a name of `wanted`.

    `*.example.org` stands for one label, the first (RFC 6125 §6.4.3); addresses compare as such.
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
    """Return the names that it is for; the subject's if it has no others (RFC 6125 §6.4.4)."""
    from cryptography import x509  # takes a tenth of a second, which only those who have a certificate need

    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        if certified := names.get_values_for_type(x509.DNSName):
            return certified
    except x509.ExtensionNotFound:
        pass
    return [str(name.value) for name in certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)]


def name_for_people(certified: Iterable[str], hostname: str) -> str:
    """Return the server name that people type into their mail programs.

    That is one for all nodes, `mail.example.org`, if it is among the names of a certificate; else that of this node.
    """
    names = [name.lower() for name in certified]
    return next((name for word in _FOR_PEOPLE for name in names if name.startswith(f"{word}.")), hostname)


def _canonical(name: str) -> str:
    if _is_address(name):
        with contextlib.suppress(ValueError):
            return str(ipaddress.ip_address(name))
    return name.lower().removesuffix(".")


def _is_address(name: str) -> bool:
    return ":" in name or name.replace(".", "").isdigit()


def public_key(certificate: bytes) -> bytes:
    """Return the SubjectPublicKeyInfo of a certificate in DER, byte for byte: hashes of it are published.

    Raises:
        ValueError: it is no certificate.
    """
    start, end = next(_elements(certificate, 0, len(certificate)), (0, 0))  # Certificate
    start, end = next(_elements(certificate, start, end), (0, 0))  # TBSCertificate
    fields = list(_elements(certificate, start, end))
    position = _FIELDS_BEFORE_KEY + (certificate[start : start + 1] == _VERSION)
    if len(fields) <= position:
        raise ValueError("no certificate: it has no key")
    return certificate[fields[position - 1][1] : fields[position][1]]


def _elements(data: bytes, start: int, end: int) -> Iterator[tuple[int, int]]:
    """Yield where the content of each DER element between `start` and `end` begins and ends."""
    while start < end:
        length = data[start + 1 : start + 2]
        if not length:
            raise ValueError("no certificate: it ends too early")
        at = start + 2
        size = length[0]
        if size & 0x80:
            count = size & 0x7F
            size = int.from_bytes(data[at : at + count], "big")
            at += count
        if at + size > end:
            raise ValueError("no certificate: it ends too early")
        yield at, at + size
        start = at + size
