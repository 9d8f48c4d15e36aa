"""A domain with Dovecot and rspamd, set up as docs/containers.md and docs/domain.md say, on booted machines.

203.0.113.1 to .3, 10.0.0.1 to .3    mx1 to mx3
203.0.113.9, 10.0.0.9                the store, where it has a machine of its own: with Debian 12, or 13

internet.py has the rest of the network.
"""

from __future__ import annotations

import imaplib
import json
import re
import shlex
import shutil
import smtplib
import socket
import ssl
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from http.client import HTTPConnection
from pathlib import Path
from typing import Final

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from tests.manual import ROOT, to_type
from tests.rig.debian_releases import RELEASES, ROOT_SHELL, root_of

from . import kubernetes
from .containers import COMPOSE, RUN, SURROUNDINGS, Container, docker_host
from .domain import zones_in
from .internet import ELSEWHERE, NEIGHBOUR, WAIT_S, Internet, internet, is_open, message, stranger

pytestmark = [pytest.mark.ops, pytest.mark.timeout(900)]

ANN: Final = "ann@example.org"
SAM: Final = "sam@example.net"
PASSWORD: Final = " a pass:word with $HOME and \\n "
GTUBE: Final = "XJS*C4JDBQADN1.NSBN3*2IDNEN*GTUBE-STANDARD-ANTI-UBE-TEST-EMAIL*C.34X"


@dataclass
class Domain:
    """A running domain with the user `ANN`."""

    internet: Internet
    nodes: list[str]
    """Their public addresses."""
    store: int
    """The number of Dovecot's machine."""
    imap_name: str
    containers: dict[str, Container] = field(default_factory=dict)
    """Those of mx1, by name."""
    is_kubernetes: bool = False

    def wait_ready(self) -> None:
        """Wait until Ann can log in everywhere, with verified certificates, and each node says that it is ready.

        No mail is tried before that: while rspamd starts it would be deferred, and `check setup` would say so.
        """

        def is_ready(node: str) -> bool:
            private = node.replace("203.0.113.", "10.0.0.")
            with closing(HTTPConnection(private, 8025, WAIT_S)) as probe, self.submission(node):
                probe.request("GET", "/readyz")
                return probe.getresponse().status == 200

        self.internet.until(lambda: self.inbox() is not None)
        self.internet.until(lambda: all(map(is_ready, self.nodes)))
        for node in self.nodes:
            with self.submission(node) as client:
                assert client.mail(ANN)[0] == 250

    def mail_user(self, *arguments: str, given: str = "", check: bool = True) -> str:
        """Run `mail-user` on the store; return what it printed."""
        if self.containers:
            return self.containers["dovecot"].exec("mail-user", *arguments, given=given, check=check)
        done = self.internet.machines[-1].run("/usr/local/bin/mail-user", *arguments, given=given, check=check)
        return done.stdout + done.stderr

    @contextmanager
    def submission(self, node: str, user: str = ANN, password: str = PASSWORD) -> Iterator[smtplib.SMTP]:
        """Log in at a node."""
        with smtplib.SMTP(node, 587, "laptop.example.org", WAIT_S, (ELSEWHERE, 0)) as client:
            client._host = "mail.example.org"  # the name that `starttls` verifies
            client.starttls(context=self.internet.trust)
            client.login(user, password)
            yield client

    def imap_socket(self, name: str) -> ssl.SSLSocket:
        """Connect to Dovecot, and verify that its certificate has `name`."""
        connection = socket.create_connection((f"203.0.113.{self.store}", 993), WAIT_S)
        return self.internet.trust.wrap_socket(connection, server_hostname=name)

    def inbox(self) -> list[bytes]:
        """Read Ann's mail by IMAP."""
        connection = self.imap_socket(self.imap_name)

        class Client(imaplib.IMAP4):
            def _create_socket(self, _: object) -> socket.socket:
                return connection

        with connection, Client() as client:
            client.login(ANN, PASSWORD)
            _, (count,) = client.select()
            parts = client.fetch("1:*", "(BODY[])")[1] if count != b"0" else []
            return [part[1] for part in parts if isinstance(part, tuple)]


def blocks(page: str) -> list[str]:
    """Return the code blocks of a page, with continued lines joined."""
    text = (ROOT / "docs" / page).read_text().replace("\\\n", "")
    return re.findall(r"^```\w+\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)


def with_compose(net: Internet, images: Path) -> Domain:
    """Follow "Three Docker hosts" in docs/containers.md."""
    prepare, init, add_user, join, check = to_type("containers.md", "Three Docker hosts")
    machines = {number: docker_host(net, number, images) for number in (1, 2, 3)}
    (firewall,) = (block for block in blocks("domain.md") if "nftables.conf" in block)
    machines[1].type(f"{firewall}systemctl restart docker")
    mounts = {"volumes": [f"{path}:{path}:ro" for path in SURROUNDINGS]}
    override = json.dumps({"services": dict.fromkeys(("smtpraft", "node", "rspamd"), mounts)})
    for number, made in machines.items():
        made.write(f"{COMPOSE}/compose.override.yaml", override)
        made.type(f"cd {COMPOSE}\n" + prepare.replace("mx1", f"mx{number}").replace("0.0.1", f"0.0.{number}"))
    net.publish("")
    printed = machines[1].type(f"cd {COMPOSE}\n" + init.replace(" init ", f" init --acme {net.pebble.directory} "))
    invitations = re.findall(
        r"^  docker compose run --rm smtpraft join (\S+) --node NAME=ADDRESS$", printed, re.MULTILINE
    )
    net.publish(zones_in(printed)["example.org"] + "\n")
    net.until(lambda: is_open("203.0.113.1", 993))
    machines[1].run("sh", "-ec", f"cd {COMPOSE}\n{add_user}", given=f"{PASSWORD}\n")
    for number, invitation in zip((2, 3), invitations, strict=True):
        script = join.replace("mx2", f"mx{number}").replace(".2", f".{number}").replace("INVITATION", invitation)
        printed += machines[number].type(f"cd {COMPOSE}\n{script}")
        net.publish(zones_in(printed)["example.org"] + "\n")
    assert not re.search("systemctl|journalctl|smtpraft serve|-install|the package", printed), printed
    containers = {name: Container(machines[1], f"smtpraft-mx-{name}-1") for name in ("node", "dovecot")}
    domain = Domain(net, [f"203.0.113.{number}" for number in machines], 1, "mx1.example.org", containers)
    domain.wait_ready()
    assert "SETUP OK" in machines[1].type(f"cd {COMPOSE}\n{check}")
    return domain


def with_kubernetes(net: Internet, images: Path) -> Domain:
    """Follow "A domain in Kubernetes" in docs/containers.md."""
    setup, apply = to_type("containers.md", "A domain in Kubernetes")
    machines = {number: docker_host(net, number, images) for number in (1, 2, 3)}
    printed = machines[1].type("cd /mnt\n" + setup.replace(" setup ", f" setup --acme {net.pebble.directory} "))
    assert "--install" not in printed
    folders = machines[1].share / "smtpraft-setup"
    net.publish((folders / "dns.zone").read_text())
    cluster = kubernetes.Kubernetes(net)
    (cluster.directory / folders.name).symlink_to(folders)
    cluster.type(apply)
    store, *nodes = cluster.pods(4)
    domain = Domain(net, [f"203.0.113.{number}" for number in machines], 1, "mx1.example.org", is_kubernetes=True)
    for pod in nodes:
        number = kubernetes.machine_of(pod)
        node, _ = cluster.run(pod, machines[number], number)
        if number == 1:
            domain.containers["node"] = node
    (domain.containers["dovecot"],) = cluster.run(store, machines[1], 1)
    net.until(lambda: is_open("203.0.113.1", 993))
    domain.mail_user("set", ANN, given=f"{PASSWORD}\n")
    return domain


def on_machines(net: Internet, package: Path, release: int) -> Domain:
    """Follow docs/domain.md, with one node, and a new store on that release of Debian."""
    node, store = net.boot(1), net.boot(9, root_of(release))
    shutil.copy(package, node.share / "smtpraft.deb")
    node.run("dpkg", "--install", "/mnt/smtpraft.deb")
    (options,) = (block for block in blocks("domain.md") if block.startswith("--mailboxes"))
    own = ["--domain", "example.org", "--node", "mx1=203.0.113.1,10.0.0.1", "--acme", net.pebble.directory]
    own += ["--postmaster", ANN]
    node.run("smtpraft", "setup", "/mnt/folders", *own, *shlex.split(options))
    net.publish((node.share / "folders/dns.zone").read_text())
    shutil.copytree(ROOT / "deploy/dovecot", store.share / "dovecot")
    answers = "agree-tos = true\nregister-unsafely-without-email = true\nnon-interactive = true\n"
    store.write("/etc/letsencrypt/cli.ini", f"server = {net.pebble.directory}\n{answers}")
    for section, made, service in (("A new Dovecot", store, "dovecot"), ("rspamd", node, "rspamd")):
        script = "".join(to_type("domain.md", section))
        done = made.run("bash", "-exc", ROOT_SHELL + script, given=f"{PASSWORD}\n", check=False)
        assert done.returncode == 0, done.stderr + made.journal(service)
    node.run("systemctl", "start", "rspamd")  # as its package does when it is installed
    node.run("smtpraft", "setup", "--install", "/mnt/folders/mx1")
    return Domain(net, ["203.0.113.1"], 9, "imap.example.org")


@pytest.fixture(
    scope="module",
    params=[
        *(pytest.param(kind, marks=pytest.mark.serial) for kind in ("compose", "kubernetes")),
        *(f"debian-{each}" for each in RELEASES),
    ],
)
def domain(request: pytest.FixtureRequest) -> Iterator[Domain]:
    kind, _, release = request.param.partition("-")
    software = request.getfixturevalue("package" if release else "images")
    if kind == "kubernetes":
        kubernetes.programs()
    with internet() as net:
        if release:
            made = on_machines(net, software, int(release))
        else:
            made = (with_compose if kind == "compose" else with_kubernetes)(net, software)
        made.wait_ready()
        yield made


@pytest.fixture
def containers(domain: Domain) -> dict[str, Container]:
    if not domain.containers:
        pytest.skip("for containers only")
    return domain.containers


def test_mail_from_a_stranger_is_read_by_imap_and_names_the_strangers_address(domain: Domain) -> None:
    for node in domain.nodes:
        with stranger(node) as client:
            client.sendmail(SAM, ["Ann+news@example.org"], message(SAM, ANN, f"By way of {node}"))

    def arrived() -> list[bytes]:
        return [each for each in domain.inbox() if b"By way of" in each]

    domain.internet.until(lambda: len(arrived()) == len(domain.nodes))
    for each in arrived():
        assert f"[{ELSEWHERE}]".encode() in each
        assert b"spf=pass" in each


def test_gtube_and_unknown_recipients_are_refused(domain: Domain) -> None:
    for node in domain.nodes:
        with stranger(node) as client:
            with pytest.raises(smtplib.SMTPDataError, match=r"554.*5\.7\.1 Gtube pattern"):
                client.sendmail(SAM, [ANN], message(SAM, ANN, GTUBE))
            with pytest.raises(smtplib.SMTPRecipientsRefused, match=r"550.*5\.1\.1"):
                client.sendmail(SAM, ["nobody@example.org"], message(SAM, ANN, "Hello"))


def test_mail_from_a_user_leaves_signed_from_the_nodes_public_address(domain: Domain) -> None:
    for node in domain.nodes:
        with domain.submission(node) as client:
            client.sendmail(ANN, [SAM], message(ANN, SAM, "Hello"))
    domain.internet.until(lambda: len(domain.internet.received) == len(domain.nodes))
    for address, content in domain.internet.received:
        assert address in domain.nodes
        assert b"DKIM-Signature:" in content


def test_nobody_relays_without_the_password(domain: Domain) -> None:
    for node, source in ((domain.nodes[0], ELSEWHERE), ("10.0.0.1", NEIGHBOUR)):
        with stranger(node, source) as client, pytest.raises(smtplib.SMTPRecipientsRefused, match=r"5\.7\.1"):
            client.sendmail(ANN, [SAM], message(ANN, SAM, "Hello"))
    with pytest.raises(smtplib.SMTPAuthenticationError, match="535"), domain.submission(domain.nodes[0], ANN, "wrong"):
        pass


def test_only_the_nodes_reach_lmtp_logins_and_the_milter(domain: Domain) -> None:
    for port in (24, 143, 12345):
        assert not is_open(f"203.0.113.{domain.store}", port)
        assert domain.is_kubernetes or not (is_open(f"10.0.0.{domain.store}", port, NEIGHBOUR))
    for port in (11332, 11333, 11334):
        assert not is_open("203.0.113.1", port)
        assert not is_open("10.0.0.1", port)


def test_the_node_is_healthy_without_root_and_trusts_no_address(containers: dict[str, Container]) -> None:
    node = containers["node"]
    node.wait_healthy()
    status = dict(line.split(":\t") for line in node.exec("cat", "/proc/1/status").splitlines() if ":\t" in line)
    assert (status["Uid"].split()[0], status["NoNewPrivs"]) == ("2525", "1")
    assert int(status["CapEff"], 16) == 1 << 10  # CAP_NET_BIND_SERVICE
    local = f"import smtplib; c = smtplib.SMTP('127.0.0.1'); c.ehlo('a.example'); c.mail(''); print(c.rcpt({SAM!r}))"
    assert "5.7.1" in node.exec("python", "-c", local)
    node.exec("smtpraft", "config", "check")
    assert "SETUP OK" in node.exec("smtpraft", "check", "setup")
    node.exec("smtpraft", "reload")


def test_check_setup_finds_the_store_and_the_filter_in_order(domain: Domain) -> None:
    if domain.containers:
        pytest.skip("the test before runs it in the container")
    assert "SETUP OK" in domain.internet.machines[0].run("smtpraft", "check", "setup").stdout


def test_users_are_changed_and_removed(domain: Domain) -> None:
    for password in ("first", "second"):
        domain.mail_user("set", "Bob@example.org", given=password)
    for address in ("bob", "../x@example.org", "a@..", "a:b@example.org", "a@example.org\nb@example.org"):
        assert "write" in domain.mail_user("set", address, given="password", check=False)
    assert "no password" in domain.mail_user("set", "eve@example.org", check=False)
    assert domain.mail_user("list").split() == [ANN, "bob@example.org"]

    def logs_in() -> bool:
        with domain.submission(domain.nodes[-1], "bob@example.org", "second"):
            return True

    domain.internet.until(logs_in)
    domain.mail_user("delete", "bob@example.org")
    assert domain.mail_user("list").split() == [ANN]


def test_dovecot_follows_the_nodes_certificate(domain: Domain, containers: dict[str, Container]) -> None:
    def serial(connection: ssl.SSLSocket) -> object:
        with connection:
            return (connection.getpeercert() or {})["serialNumber"]

    before = serial(domain.imap_socket(domain.imap_name))
    node = containers["node"]
    node.exec("rm", "/var/lib/smtpraft/acme/certificate.pem")  # so that the next start orders one
    node.stop()
    node.start()
    domain.internet.until(lambda: serial(domain.imap_socket(domain.imap_name)) != before)
    domain.wait_ready()


def test_dovecot_follows_a_new_key(domain: Domain, containers: dict[str, Container]) -> None:
    """docs/certificates.md, "To change the key". In Kubernetes, Dovecot's copy may change later than the node's."""
    node, path = containers["node"], "/etc/smtpraft/keys/tls.pem"
    key = ec.generate_private_key(ec.SECP256R1())
    text = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()

    def is_shown() -> bool:
        with domain.imap_socket(domain.imap_name) as connection:
            return x509.load_der_x509_certificate(connection.getpeercert(True) or b"").public_key() == key.public_key()

    before = node.exec("cat", "/var/lib/smtpraft/acme/certificate.pem")
    node.replace(path, text)
    node.exec("smtpraft", "reload")
    domain.internet.until(lambda: node.exec("cat", "/var/lib/smtpraft/acme/certificate.pem") != before)
    assert domain.inbox() is not None
    containers["dovecot"].replace(path, text)
    domain.internet.until(is_shown)
    domain.wait_ready()


def test_mail_waits_while_dovecot_is_down(domain: Domain, containers: dict[str, Container]) -> None:
    node = domain.nodes[1]
    with stranger(node) as client:
        client.sendmail(SAM, [ANN], message(SAM, ANN, "The node now knows this recipient"))
        containers["dovecot"].stop()
        domain.internet.until(lambda: not is_open("203.0.113.1", 993))
        client.sendmail(SAM, [ANN], message(SAM, ANN, "While it was down"))
        with pytest.raises(smtplib.SMTPRecipientsRefused, match="450"):
            client.sendmail(SAM, ["carl@example.org"], message(SAM, ANN, "Hello"))
    with pytest.raises(smtplib.SMTPAuthenticationError, match="454"), domain.submission(node):
        pass
    containers["dovecot"].start()
    domain.wait_ready()
    containers["node"].exec("smtpraft", "queue", "flush")
    domain.internet.until(lambda: any(b"While it was down" in each for each in domain.inbox()))


def test_a_killed_container_loses_no_mail(domain: Domain, containers: dict[str, Container]) -> None:
    """The node dies right after its last 250, while the store is down. The others deliver its mail."""
    bodies = [f"Before the kill, number {number}." for number in range(20)]
    with stranger(domain.nodes[0]) as client:
        client.sendmail(SAM, [ANN], message(SAM, ANN, "The node now knows this recipient"))
        containers["dovecot"].stop()
        for body in bodies:
            client.sendmail(SAM, [ANN], message(SAM, ANN, body))
    containers["node"].kill()
    containers["dovecot"].start()
    other = domain.internet.machines[1]
    (name,) = other.run("docker", "ps", "--format", "{{.Names}}", "--filter", "name=node").stdout.split()

    def have_arrived() -> bool:
        Container(other, name).exec("smtpraft", "queue", "flush", check=False)
        inbox = b"".join(domain.inbox())
        return all(body.encode() in inbox for body in bodies)

    domain.internet.until(have_arrived)
    status = Container(other, name).exec("smtpraft", "status", check=False)
    assert ("`kubectl describe pod" if domain.is_kubernetes else "`docker compose up") in " ".join(status.split())
    containers["node"].start()
    domain.wait_ready()


def test_a_domain_is_added_in_the_way_of_this_cluster(domain: Domain, containers: dict[str, Container]) -> None:
    said = containers["node"].exec("smtpraft", "domain", "add", "example.com", check=False)
    if not domain.is_kubernetes:
        assert "example.com" in domain.internet.machines[2].type(f"cd {COMPOSE}; {RUN} config show"), said
        return
    assert "edit the ConfigMap" in said
    assert "adopt" not in said
