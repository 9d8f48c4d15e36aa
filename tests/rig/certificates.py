"""Certificates for servers in tests, and an authority that the product trusts for as long as a test runs."""

from __future__ import annotations

import datetime as dt
import hashlib
import ssl
from pathlib import Path
from typing import Final

import pytest
import trustme

from smtpraft.config import CertificateSettings, TlsSettings
from smtpraft.dns.message import Tlsa
from smtpraft.tls.certificate import public_key
from smtpraft.tls.certificates import Certificates, read_certificates

_EC: Final = trustme.KeyType.ECDSA


class Authority:
    """Makes servers' contexts."""

    def __init__(self) -> None:
        self._ca = trustme.CA()

    def trusted(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        """Let OpenSSL take it for one of the system's."""
        file = directory / "authorities.pem"
        self._ca.cert_pem.write_to_path(file)
        monkeypatch.setenv("SSL_CERT_FILE", str(file))
        monkeypatch.setenv("SSL_CERT_DIR", str(directory / "none"))

    def issue(self, *names: str, expired: bool = False, kind: trustme.KeyType = _EC) -> trustme.LeafCert:
        """Return a certificate for `names`."""
        until = dt.datetime.now(dt.UTC) - dt.timedelta(days=1) if expired else None
        since = until - dt.timedelta(days=30) if until is not None else None
        return self._ca.issue_cert(*names, not_before=since, not_after=until, key_type=kind)

    def issue_by_common_name(self, name: str) -> trustme.LeafCert:
        """Return a certificate that has `name` as its subject's CN, and no DNS name among its alternative names."""
        return self._ca.issue_cert("postmaster@example.org", common_name=name, key_type=_EC)

    @property
    def pem(self) -> bytes:
        return self._ca.cert_pem.bytes()

    def tlsa(self) -> Tlsa:
        """Return the record that names this authority: `2 0 1`."""
        der = ssl.PEM_cert_to_DER_cert(self.pem.decode())
        return Tlsa(2, 0, 1, hashlib.sha256(der).digest())


class Shop(Authority):
    """Writes the files that `[tls]` names."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self._directory = directory
        self._count = 0

    def files(self, *names: str, expired: bool = False, kind: trustme.KeyType = _EC) -> CertificateSettings:
        """Write a new certificate for `names`, and its key."""
        self._count += 1
        certificate, key = (self._directory / f"{self._count}.{what}" for what in ("pem", "key"))
        made = self.issue(*names, expired=expired, kind=kind)
        certificate.write_bytes(b"".join(each.bytes() for each in made.cert_chain_pems))
        key.touch(0o600)
        made.private_key_pem.write_to_path(key)
        return CertificateSettings(str(certificate), str(key))

    def read(self, first: CertificateSettings, *more: CertificateSettings, min_version: str = "1.2") -> Certificates:
        """Return what a server needs of these files."""
        found = read_certificates(TlsSettings(first.cert_file, first.key_file, min_version, list(more)))
        assert found is not None
        return found

    def client(self) -> ssl.SSLContext:
        """Return how a client speaks TLS that trusts this authority."""
        made = ssl.create_default_context()
        self._ca.configure_trust(made)
        return made


def context(certificate: trustme.LeafCert, *more: bytes) -> ssl.SSLContext:
    """Return how a server speaks TLS with `certificate`, and with `more` that vouch for it."""
    made = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    whole = certificate.private_key_and_cert_chain_pem.bytes() + b"".join(more)
    with trustme.Blob(whole).tempfile() as file:
        made.load_cert_chain(file)
    return made


def tlsa(certificate: trustme.LeafCert) -> Tlsa:
    """Return the record that names the key of `certificate`: `3 1 1`."""
    der = ssl.PEM_cert_to_DER_cert(certificate.cert_chain_pems[0].bytes().decode())
    return Tlsa(3, 1, 1, hashlib.sha256(public_key(der)).digest())
