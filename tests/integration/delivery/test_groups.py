"""`delivery.tls_group` chooses among the system's groups, and never costs a message its TLS."""

from __future__ import annotations

import os
import ssl
import subprocess
import sys
from pathlib import Path

import pytest
import trustme

from smtpraft.config import Config, DeliverySettings
from smtpraft.delivery.attempt import DeliveryStatus, DestinationFailed
from smtpraft.delivery.tls.client import FAILED_KEPT_S, TlsClient
from smtpraft.delivery.tls.requirements import IF_OFFERED, TlsRequirements
from smtpraft.settings.validation import find_problems
from tests.integration.delivery.tls_sessions import BY_NAME, NAME, mail, opened
from tests.rig.certificates import Authority, context
from tests.rig.servers.smtp_server import Sink

pytestmark = pytest.mark.usefixtures("unhurried")
demands = pytest.mark.parametrize("requirements", [IF_OFFERED, BY_NAME], ids=["offered", "required"])
versions = pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3], ids=["1.2", "1.3"])


@pytest.fixture
def authority(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Authority:
    found = Authority()
    found.trusted(tmp_path, monkeypatch)
    return found


def serving(certificate: trustme.LeafCert, curve: str, version: ssl.TLSVersion) -> ssl.SSLContext:
    made = context(certificate)
    made.set_ecdh_curve(curve)
    made.maximum_version = version
    return made


async def deliver(sink: Sink, requirements: TlsRequirements, tls: TlsClient) -> ssl.SSLObject:
    """Deliver a message on a new connection, and return that connection's TLS."""
    connection = await opened(sink, requirements, tls)
    (answer,) = await connection.send(mail())
    assert answer.verdict is DeliveryStatus.DELIVERED
    assert connection._layer is not None
    connection.quit()
    return connection._layer.connection


@demands
@versions
async def test_a_server_with_the_group_needs_one_connection(
    authority: Authority, requirements: TlsRequirements, version: ssl.TLSVersion
) -> None:
    async with Sink(tls=serving(authority.issue(NAME), "prime256v1", version)) as sink:
        await deliver(sink, requirements, TlsClient(group="P-256"))
        assert len(sink.sessions) == 1


@demands
@versions
async def test_a_server_without_the_group_gets_tls_for_one_more_connection_an_hour(
    authority: Authority, requirements: TlsRequirements, version: ssl.TLSVersion
) -> None:
    now = 0.0
    tls = TlsClient(group="P-384", clock=lambda: now)
    async with Sink(tls=serving(authority.issue(NAME), "prime256v1", version)) as sink:
        for sessions_count in (3, 6):
            assert [(await deliver(sink, requirements, tls)).session_reused for _ in range(2)] == [False, True]
            assert len(sink.sessions) == sessions_count
            now += FAILED_KEPT_S
    assert {result: count for result, count in tls.results.items() if count} == {"success": 4}


async def test_a_server_without_the_group_keeps_forward_secrecy() -> None:
    certificate = trustme.CA().issue_cert(NAME, key_type=trustme.KeyType.RSA)
    made = serving(certificate, "prime256v1", ssl.TLSVersion.TLSv1_2)
    made.set_ciphers("ECDHE+AESGCM:kRSA")
    async with Sink(tls=made) as sink:
        cipher = (await deliver(sink, IF_OFFERED, TlsClient(group="P-384"))).cipher()
    assert cipher is not None
    assert cipher[0].startswith("ECDHE-")


@pytest.mark.usefixtures("authority")
async def test_an_untrusted_certificate_is_refused_as_without_the_setting() -> None:
    async with Sink(tls=context(Authority().issue(NAME))) as sink:
        with pytest.raises(DestinationFailed, match="no authority that this machine trusts"):
            await opened(sink, BY_NAME, TlsClient(group="P-256"))
        assert not sink.received


def test_only_a_group_of_the_system_can_be_preferred(tmp_path: Path) -> None:
    policy = tmp_path / "openssl.cnf"
    policy.write_text("openssl_conf = a\n[a]\nssl_conf = b\n[b]\nsystem_default = c\n[c]\nGroups = P-521:P-384\n")
    code = "import sys, smtpraft.protocols.tls.groups as g; print(*map(g.group_problem, sys.argv[1:]), sep='\\n')"
    environ = os.environ | {"OPENSSL_CONF": str(policy)}
    said = subprocess.check_output([sys.executable, "-c", code, "P-384", "P-256", "p384"], env=environ, text=True)
    advice = 'write one of "P-384", "P-521", or leave the setting out'
    assert said.splitlines() == [
        "",
        f"is not allowed by this system's OpenSSL configuration; {advice}",
        f"is not a known group; {advice}",
    ]


def test_a_wrong_group_is_an_error_in_the_settings() -> None:
    def problems(group: str) -> list[str]:
        return [each for each in find_problems(Config(delivery=DeliverySettings(tls_group=group))) if "tls" in each]

    assert problems("") == problems("P-256") == []
    (problem,) = problems("ffdhe8192")
    assert problem.startswith("delivery.tls_group = ")
