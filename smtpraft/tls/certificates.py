"""Loads and validates the node's server certificates from the files in `[tls]`.

The node reads them once and passes the bytes to its workers. So all workers present the same certificates, and none
reads a certificate while its key is being replaced.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import hashlib
import os
import ssl
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import msgspec

from smtpraft.config import CertificateSettings, ConfigError, TlsSettings
from smtpraft.tls.layer import reason_of

FILE_BYTES_MAX: Final = 1024 * 1024
NAMES_SHOWN_MAX: Final = 3


class ServerCertificate(msgspec.Struct, frozen=True, array_like=True):
    """One server certificate with its private key and its parsed fields."""

    pem: bytes
    """The private key, the certificate and its chain."""
    fingerprint: str
    """The certificate's SHA-256, as `openssl x509 -fingerprint -sha256` prints it, without colons."""
    names: tuple[str, ...]
    kind: str
    """The key type, such as RSA. A client gets a certificate of a type that it supports."""
    since: int
    until: int
    """The end of validity, in POSIX time like `since`."""
    key_hash: str
    """The SHA-256 of the public key, as in a TLSA record `3 1 1`."""

    @property
    def name(self) -> str:
        """A display name: the first certified name, or else the start of the fingerprint."""
        return self.names[0] if self.names else self.fingerprint[:16]

    def __repr__(self) -> str:
        """Omit the private key, so that it cannot end up in a log."""
        return f"Shown({', '.join(self.names)}, {self.fingerprint})"


class Certificates(msgspec.Struct, frozen=True, array_like=True):
    """A server's complete TLS configuration: its certificates and the minimum protocol version."""

    shown: tuple[ServerCertificate, ...]
    """The first is the default, for clients that send no SNI name or an unknown one."""
    min_version: str = "1.2"


class _Unusable(ValueError):
    """A certificate or key cannot be used. The message says why, and what to do."""


def read_certificates(settings: TlsSettings, known: Certificates | None = None) -> Certificates | None:
    """Load the certificates of `[tls]`; return None if there are none. Those in `known` are not validated again.

    Raises:
        ConfigError: with one line for each unusable certificate.
    """
    if not settings.cert_file:
        return None
    shown: list[ServerCertificate] = []
    problems: list[str] = []
    pairs = [CertificateSettings(settings.cert_file, settings.key_file), *settings.more]
    for number, pair in enumerate(pairs):
        try:
            shown.append(_read_pair(pair, known.shown if known is not None else ()))
        except _Unusable as error:
            problems.append(f"tls.{'more' if number else 'cert_file'}: {error}")
    if problems:
        raise ConfigError(*problems)
    return Certificates(tuple(shown), settings.min_version)


def doubts(certificates: Certificates | None, now: float) -> Iterator[str]:
    """Yield a warning for each certificate that has expired or is not valid yet."""
    for shown in certificates.shown if certificates is not None else ():
        names = ", ".join(shown.names[:NAMES_SHOWN_MAX]) or "no name"
        if shown.until <= now:
            yield f"tls: the certificate for {names} expired on {_day(shown.until)}: clients refuse it; renew it"
        elif shown.since > now:
            yield f"tls: the certificate for {names} is not valid before {_day(shown.since)}; is the clock right?"


def _day(time_s: int) -> str:
    return dt.datetime.fromtimestamp(time_s, dt.UTC).strftime("%Y-%m-%d")


def _read_pair(pair: CertificateSettings, known: Sequence[ServerCertificate]) -> ServerCertificate:
    chain = _read(pair.cert_file)
    if b"-----BEGIN CERTIFICATE-----" not in chain:
        what = "is in DER" if chain.startswith(b"\x30") else "holds no certificate"
        raise _Unusable(f"{pair.cert_file} {what}; expected the certificate with its chain, in PEM")
    key = _read(pair.key_file) if pair.key_file else b""
    if b"PRIVATE KEY-----" not in (key or chain):
        missing = f"{pair.key_file} holds no private key in PEM" if key else f"{pair.cert_file} holds no private key"
        raise _Unusable(missing + ("" if key else "; name its file as key_file"))
    if b"ENCRYPTED" in (key or chain):
        raise _Unusable(
            f"{pair.key_file or pair.cert_file}: the key has a password, which the node cannot ask for; write it "
            "without: `openssl pkey -in FILE -out NEW`"
        )
    pem = key + b"\n" + chain if key else chain
    for each in known:
        if each.pem == pem:
            return each
    try:
        load_pem(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), pem)
    except ssl.SSLError as error:
        raise _Unusable(_advice(pair, error)) from None
    return _describe(pair, pem, chain)


def _read(path: str) -> bytes:
    try:
        with Path(path).open("rb") as file:
            return file.read(FILE_BYTES_MAX)
    except PermissionError:
        advice = "may not be read by the user that the node runs as; give the file to its group, with chmod 640"
    except (OSError, ValueError) as error:
        advice = f"cannot be read: {error.strerror if isinstance(error, OSError) else error}"
    raise _Unusable(f"{path} {advice}")


def load_pem(context: ssl.SSLContext, pem: bytes) -> None:
    """Load the certificate and key in `pem` into `context`. The `ssl` module itself can only load files.

    Raises:
        ssl.SSLError: the certificate or key is unusable.
    """
    with _file_of(pem) as path:
        context.load_cert_chain(path, password="")  # without one OpenSSL would ask at the terminal


@contextlib.contextmanager
def _file_of(data: bytes) -> Iterator[str]:
    """Yield the path of a temporary file that holds `data`; it stays in memory if the system supports that."""
    if hasattr(os, "memfd_create") and os.path.isdir("/proc/self/fd"):
        with open(os.memfd_create("smtpraft-tls"), "wb", buffering=0) as file:
            file.write(data)
            yield f"/proc/self/fd/{file.fileno()}"
        return
    with tempfile.NamedTemporaryFile() as named:
        named.write(data)
        named.flush()
        yield named.name


def _advice(pair: CertificateSettings, error: ssl.SSLError) -> str:
    both = f"{pair.cert_file} and {pair.key_file}" if pair.key_file else pair.cert_file
    match error.reason:
        case "KEY_VALUES_MISMATCH":
            return (
                f"{both}: the key belongs to another certificate; name the two files that were made together, and in "
                "cert_file the server's own certificate first"
            )
        case "EE_KEY_TOO_SMALL" | "CA_KEY_TOO_SMALL" | "CA_MD_TOO_WEAK":
            return f"{both}: too weak for today's clients ({error.reason}); make a new one"
    if not error.reason:  # OpenSSL gives no reason for invalid PEM content
        return f"{both}: a key or certificate is damaged; copy the files again"
    return f"{both} cannot be used: {reason_of(error)}"


def _describe(pair: CertificateSettings, pem: bytes, chain: bytes) -> ServerCertificate:
    from cryptography import x509  # takes a tenth of a second, and a node without [tls] does not need it

    from smtpraft.tls.certificate import names_of, public_key

    try:
        certificate = x509.load_pem_x509_certificate(chain[chain.index(b"-----BEGIN CERTIFICATE-----") :])
        names = tuple(names_of(certificate))
    except ValueError as error:
        raise _Unusable(f"{pair.cert_file}: the certificate cannot be read: {error}") from None
    der = ssl.PEM_cert_to_DER_cert(_first(chain))
    return ServerCertificate(
        pem=pem,
        fingerprint=hashlib.sha256(der).hexdigest(),
        names=names,
        kind=type(certificate.public_key()).__name__.removesuffix("PublicKey").lstrip("_"),
        since=int(certificate.not_valid_before_utc.timestamp()),
        until=int(certificate.not_valid_after_utc.timestamp()),
        key_hash=hashlib.sha256(public_key(der)).hexdigest(),
    )


def _first(chain: bytes) -> str:
    begin = chain.index(b"-----BEGIN CERTIFICATE-----")
    end = b"-----END CERTIFICATE-----"
    return chain[begin : chain.index(end, begin) + len(end)].decode("ascii")
