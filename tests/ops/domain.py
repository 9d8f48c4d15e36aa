"""example.org on three booted machines, set up with the commands of docs/domain.md, and the internet around them.

    203.0.113.1 to .3, 10.0.0.1 to .3    mx1 to mx3: systemd, sshd, and the package file on mx1
    10.0.0.9                             Debian's Dovecot, with the mailboxes of ann and bob
    203.0.113.25                         example.net: Postfix, with opendkim and opendmarc as judges
    203.0.113.53                         knot and unbound, with the records that `setup` printed
    203.0.113.80                         pebble, whose roots the machines trust

The test's thread is in that network too, which no packet leaves. The commands differ from the page in two options:
`setup` gets pebble's URL, and `user add` reads the password from stdin.
"""

from __future__ import annotations

import email
import ipaddress
import re
import shutil
import smtplib
import ssl
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from email.message import Message
from pathlib import Path
from typing import Final

from tests.manual import WITHOUT_THE_PACKAGE, to_type
from tests.rig import debian_releases as releases
from tests.rig import packages
from tests.rig.namespace import own_network
from tests.rig.programs import needed
from tests.rig.servers.names import SILENT, Kind, name_service
from tests.rig.servers.pebble import Pebble
from tests.rig.waiting import until_blocking

from .machine import Machine, machine
from .store import ON_THE_STORE, Store

NODES: Final = {f"mx{number}": f"203.0.113.{number}" for number in (1, 2, 3)}
STORE: Final = "10.0.0.9"
ELSEWHERE: Final = "203.0.113.25"
RESOLVER: Final = "203.0.113.53"
AUTHORITY: Final = "203.0.113.80"
USER: Final = "ann@example.org"
PASSWORD: Final = "correct horse battery"
WAIT_S: Final = 120.0

_ELSEWHERE_ZONE: Final = f'@ MX 10 mx\n@ TXT "v=spf1 mx -all"\nmx A {ELSEWHERE}\n_dmarc TXT "v=DMARC1; p=reject"'
_ELSEWHERE_FILES: Final = {
    "/etc/postfix/main.cf": f"""\
compatibility_level = 3.6
myhostname = mx.example.net
mydestination =
inet_protocols = ipv4
mynetworks = {RESOLVER}/32
virtual_mailbox_domains = example.net
virtual_mailbox_base = /var/mail/virtual
virtual_mailbox_maps = static:inbox/
virtual_uid_maps = static:65534
virtual_gid_maps = static:65534
alias_maps =
smtp_tls_security_level = may
smtpd_client_restrictions = permit_mynetworks, reject_unknown_client_hostname
smtpd_milters = inet:127.0.0.1:8891, inet:127.0.0.1:8893
""",
    "/etc/opendkim.conf": f"""\
Mode v
Socket inet:8891@127.0.0.1
PidFile /run/opendkim/opendkim.pid
UserID opendkim
Nameservers {RESOLVER}
""",
    "/etc/opendmarc.conf": """\
AuthservID mx.example.net
Socket inet:8893@127.0.0.1
PidFile /run/opendmarc/opendmarc.pid
UserID opendmarc
SPFSelfValidate true
""",
}


@dataclass
class Domain:
    """The running installation."""

    machines: dict[str, Machine]
    elsewhere: Machine
    trust: ssl.SSLContext
    """Verifies the certificates that pebble issues."""
    directory: Path
    store: Store = field(init=False)
    store_machine: ExitStack = field(default_factory=ExitStack)
    zones: dict[str, str] = field(default_factory=dict)
    """The records that are published, by zone."""
    name_service: ExitStack = field(default_factory=ExitStack)
    typed: dict[str, list[str]] = field(default_factory=lambda: {node: [] for node in NODES})
    """The commands that were typed on each machine."""

    def type(self, node: str, command: str, given: str = "") -> str:
        """Run a command in root's home directory on a node's machine; return what it printed."""
        self.typed[node].append(command)
        return self.machines[node].run("bash", "-c", f"cd; {command}", given=given).stdout

    def use_store(self, release: int) -> None:
        """Give the domain a store with that release of Debian. It replaces one with another release."""
        if hasattr(self, "store"):
            if self.store.release == release:
                return
            self.store.stop()  # closes the nodes' connections
            self.store_machine.close()
        directory = Path(tempfile.mkdtemp(prefix="store-", dir=self.directory))
        made = self.store_machine.enter_context(machine(directory, releases.root_of(release)))
        _connect(made, [STORE])
        self.store = Store(made, release, [USER, "bob@example.org"])
        for each in self.machines.values():
            each.run("ip", "neighbour", "flush", "to", STORE)

    def publish(self, zones: dict[str, str]) -> None:
        """Replace all zones. The name servers start anew, so their caches are empty."""
        self.name_service.close()
        self.zones = zones
        domains = [(name, records, Kind.UNSIGNED) for name, records in zones.items()]
        directory = Path(tempfile.mkdtemp(prefix="names-", dir=self.directory))
        self.name_service.enter_context(name_service(directory, domains, public=RESOLVER))

    def journals(self) -> str:
        """Return the last lines that the nodes and the Postfix elsewhere have logged."""
        units = [(made, f"smtpraft@{node}") for node, made in self.machines.items() if made.is_on]
        logs = [made.journal(unit) for made, unit in (*units, (self.elsewhere, "postfix@-"))]
        return "\n\n".join("\n".join(log.splitlines()[-15:]) for log in logs)

    def has_certificate(self, node: str) -> bool:
        """True if the node shows a certificate of the authority, for the name in mail programs."""
        try:
            with self._submission(node):
                return True
        except (OSError, smtplib.SMTPException):
            return False

    def send_as_stranger(self, subject: str) -> Message:
        """Give the Postfix elsewhere a message for the user; return it once Dovecot has it."""
        with smtplib.SMTP(ELSEWHERE, 25, "laptop.example.net", WAIT_S, (RESOLVER, 0)) as client:
            client.sendmail("sam@example.net", [USER], _message("sam@example.net", USER, subject))

        def arrived() -> list[Message]:
            return [each for each in self.store.mail(USER) if each["Subject"] == subject]

        until_blocking(arrived, self.journals, WAIT_S)
        return arrived()[0]

    def send_as_user(self, node: str, subject: str) -> Message:
        """Log in at a node and write to example.net; return the message once it is in the mailbox there."""
        with self._submission(node) as client:
            client.login(USER, PASSWORD)
            client.sendmail(USER, ["sam@example.net"], _message(USER, "sam@example.net", subject))

        def arrived() -> list[str]:
            search = ("grep", "-rlx", f"Subject: {subject}", "/var/mail/virtual/inbox/new")
            return self.elsewhere.run(*search, check=False).stdout.split()

        until_blocking(arrived, self.journals, WAIT_S)
        return email.message_from_string(self.elsewhere.run("cat", arrived()[0]).stdout)

    @contextmanager
    def _submission(self, node: str) -> Iterator[smtplib.SMTP]:
        with smtplib.SMTP(NODES[node], 587, "laptop.example.org", WAIT_S) as client:
            client._host = "mail.example.org"  # the name that `starttls` verifies
            client.starttls(context=self.trust)
            yield client


def commands_of_page() -> list[tuple[str, str]]:
    """Return the commands of docs/domain.md for the nodes in their order, each with its node."""
    found = []
    for block in to_type("domain.md"):
        if block in to_type("domain.md", WITHOUT_THE_PACKAGE) or block.startswith(ON_THE_STORE):
            continue
        where, *lines = block.replace("\\\n", "").splitlines()
        nodes = re.findall(r"\bmx\d\b", where)
        assert nodes, f"the block does not say where to type it: {block}"
        for node in nodes:
            found += [(node, line.replace(nodes[0], node)) for line in lines]
    return found


@contextmanager
def domain(package: Path) -> Iterator[Domain]:
    """Boot the machines and follow the page, up to its last command: `smtpraft check setup` is left to the test."""
    for program, name in packages.DOMAIN.items():
        needed(program, name)
    own = [f"{RESOLVER}/24", f"{AUTHORITY}/24"]
    wire = ["link add name wire type bridge", *(f"addr add {each} dev wire" for each in own), "link set wire up"]
    with ExitStack() as stack:
        base = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="smtpraft-domain-")))
        base.chmod(0o755)
        for name in (*NODES, "elsewhere", "pebble"):
            (base / name).mkdir()
        stack.enter_context(own_network([SILENT], wire))
        pebble = stack.enter_context(Pebble(base / "pebble", host=AUTHORITY, dns=f"{RESOLVER}:53", http_port=80))
        machines = {name: stack.enter_context(machine(base / name)) for name in (*NODES, "elsewhere")}
        elsewhere = machines.pop("elsewhere")
        _connect(elsewhere, [ELSEWHERE])
        root = pebble.root()
        for number, (node, address) in enumerate(NODES.items(), 1):
            _connect(machines[node], [address, f"10.0.0.{number}"])
            _trust(machines[node], Path(pebble.ca_file).read_text() + root)
        _allow_ssh(machines["mx1"], [machines["mx2"], machines["mx3"]])
        shutil.copy(package, machines["mx1"].share / package.name)
        machines["mx1"].run("cp", f"/mnt/{package.name}", "/root")
        made = Domain(machines, elsewhere, ssl.create_default_context(cadata=root), base)
        stack.enter_context(made.name_service)
        stack.enter_context(made.store_machine)
        made.use_store(max(releases.RELEASES))
        *commands, last = commands_of_page()
        assert last == ("mx1", "smtpraft check setup")
        for node, command in commands:
            if command.startswith("smtpraft setup --domain"):
                printed = made.type(node, f"{command} --acme {pebble.directory}")
                made.publish(_zones(printed))
                _start_elsewhere(elsewhere)
            elif command.startswith("smtpraft user add"):
                made.type(node, f"{command} --password-file -", given=PASSWORD)
            else:
                made.type(node, command)
        until_blocking(lambda: all(map(made.has_certificate, NODES)), made.journals, WAIT_S)
        yield made


def _connect(made: Machine, addresses: list[str]) -> None:
    made.connect("wire", [f"{address}/24" for address in addresses])
    made.write("/etc/resolv.conf", f"nameserver {RESOLVER}\n")
    made.write("/etc/hosts", "127.0.0.1 localhost\n")


def _trust(made: Machine, certificates: str) -> None:
    """Make `certificates` roots of the system, as those of a public authority are."""
    made.run("tee", "-a", "/etc/ssl/certs/ca-certificates.crt", given=certificates)


def _allow_ssh(server: Machine, clients: list[Machine]) -> None:
    server.run("sh", "-c", "rm -f /etc/ssh/ssh_host_*; ssh-keygen -q -t ed25519 -N '' -f /etc/ssh/ssh_host_ed25519_key")
    known = server.run("cat", "/etc/ssh/ssh_host_ed25519_key.pub").stdout
    keys = ""
    for client in clients:
        client.write("/root/.ssh/known_hosts", f"mx1.example.org {known}")
        client.run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", "/root/.ssh/id_ed25519")
        keys += client.run("cat", "/root/.ssh/id_ed25519.pub").stdout
    server.write("/root/.ssh/authorized_keys", keys)
    server.run("systemctl", "start", "ssh")


def _zones(printed: str) -> dict[str, str]:
    """Return the zones of the internet, with the records and the reverse DNS that `setup` has `printed`."""
    records = re.findall(r"^\S+\. IN (?:TXT \(\n[^)]*\)|.*)$", printed, re.MULTILINE)
    pointers = [*re.findall(r"^ +([\d.]+) +(\S+)$", printed, re.MULTILINE), (ELSEWHERE, "mx.example.net")]
    reverse = [f"{ipaddress.ip_address(address).reverse_pointer}. PTR {name}." for address, name in pointers]
    return {
        "example.org": "\n".join(records),
        "example.net": _ELSEWHERE_ZONE,
        "113.0.203.in-addr.arpa": "\n".join(reverse),
    }


def _start_elsewhere(made: Machine) -> None:
    for path, text in _ELSEWHERE_FILES.items():
        made.write(path, text)
    made.run("install", "-d", "-o", "65534", "-g", "65534", "/var/mail/virtual")
    made.run("systemctl", "start", "opendkim", "opendmarc", "postfix@-")


def _message(sender: str, recipient: str, subject: str) -> str:
    head = f"From: {sender}\nTo: {recipient}\nSubject: {subject}\nDate: Mon, 5 Jan 2026 12:00:00 +0000\n"
    return f"{head}Message-ID: <{subject.replace(' ', '.')}.{sender}>\n\nIt works.\n"
