"""The world of the real-mail suite: its loopback addresses and names, its name server, and its keys.

It needs namespaces of its own: it uses the ports 24, 25, 53, 80 and 587, and mounts a file over /etc/resolv.conf.
"""

import os
import resource
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from ipaddress import IPv4Address
from pathlib import Path
from typing import Final

from benches.system.smtptools import wait_listening
from benches.system.tlsload import certificate
from smtpraft.protocols.dkim.keys import load, record_of
from smtpraft.tools.bench.suite import BenchFailed

START_TIMEOUT_S: Final = 30.0

LOCALHOST: Final = "127.0.0.1"
"""The name server, Postfix, and the only relay network."""
STRANGER: Final = "127.0.1.1"
OUTSIDER: Final = "198.51.100.1"
"""The stranger whose mail is filtered. Filters skip checks for a loopback address."""
MAIL_STORE: Final = "127.0.2.1"
SMART_HOST: Final = "127.0.2.2"
PROVIDER: Final = "127.0.2.3"
"""A smart host with TLS that takes mail only from `PROVIDER_ACCOUNT`."""
PROGRAM: Final = "127.0.2.4"
POSTFIX_RSPAMD: Final = "127.0.2.5"
"""Its connections acknowledge at once. Otherwise Postfix and rspamd wait 40 ms for each other in each message."""
LMTP_PORT, SMTP_PORT, HTTP_PORT, HTTPS_PORT, SUBMISSION_PORT = 24, 25, 80, 443, 587

LOCAL_DOMAIN: Final = "example.org"
SENDER_DOMAIN: Final = "example.net"  # the resolver in opendkim asks nobody about names in `test`
RELAYED_DOMAIN: Final = "relayed.test"
PROVIDER_DOMAIN: Final = "behind-provider.test"
PROGRAM_DOMAIN: Final = "program.test"
PROVIDER_ACCOUNT: Final = "me@provider.test"  # no system has a DKIM key for it
USER: Final = f"ann@{LOCAL_DOMAIN}"
PASSWORD: Final = "only for the benchmark"
SELECTOR: Final = "bench"
MAILBOXES: Final = tuple(f"mailbox{number}@{LOCAL_DOMAIN}" for number in range(300))
TLS_DOMAINS: Final = tuple(f"tls{number}.test" for number in range(200))
CLEAR_DOMAINS: Final = tuple(f"clear{number}.test" for number in range(200))
EXCHANGERS: Final = {
    domain: str(IPv4Address("127.1.0.1") + 256 * (number // 250) + number % 250)
    for number, domain in enumerate(TLS_DOMAINS + CLEAR_DOMAINS)
}
"""The address of each domain's mail server."""

_UNBOUND: Final = f"""\
server:
    interface: {LOCALHOST}
    do-ip6: no
    so-rcvbuf: 4m
    chroot: ""
    username: ""
    pidfile: ""
    use-syslog: no
    module-config: "iterator"
    local-zone: "." static
    local-zone: "test." static
    local-data: "test. 3600 SOA ns.test. root.test. 1 3600 900 604800 3600"
    local-zone: "net." static
    local-data: "net. 3600 SOA ns.test. root.test. 1 3600 900 604800 3600"
    local-data-ptr: "{OUTSIDER} mail.{SENDER_DOMAIN}"
"""


@dataclass(frozen=True)
class Keys:
    """The files that all systems share."""

    certificate: Path
    """A self-signed certificate with its EC key."""
    dkim: Path
    """An RSA key of 2048 bits."""


def node_host(cluster: int, node: int) -> str:
    """Return the address of a node. Each has its own, so that it can listen on the ports 25 and 587."""
    return f"127.2.{cluster}.{node + 1}"


def set_up(directory: Path, exchangers: Mapping[str, str] = EXCHANGERS) -> Keys:
    """Bring up the loopback interface and the name server, and create the keys. All of it ends with this process.

    `exchangers` has the address of each domain's mail server.

    Raises:
        BenchFailed: this is not the first process of new namespaces, or a program failed.
    """
    if os.getpid() != 1:
        raise BenchFailed("real mail runs in namespaces of its own: use python -m benches.system --only real")
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))  # the receiver alone needs more than 1024
    call("ip", "link", "set", "lo", "up")
    # All strangers share one address here. Their closed connections would use up its ports, and slow later rounds.
    Path("/proc/sys/net/ipv4/tcp_max_tw_buckets").write_text("2000")
    call("ip", "address", "add", OUTSIDER, "dev", "lo")
    call("ip", "route", "add", "local", POSTFIX_RSPAMD, "dev", "lo", "table", "local", "quickack", "1")
    keys = Keys(certificate(directory), directory / "dkim.pem")
    call("openssl", "genrsa", "-out", keys.dkim, "2048")
    (directory / "resolv.conf").write_text(f"nameserver {LOCALHOST}\n")
    call("mount", "--bind", directory / "resolv.conf", "/etc/resolv.conf")
    os.environ.pop("RES_OPTIONS", None)  # it overrides that file, and opendmarc resolves with the C library
    records = [f"{domain}. 3600 MX 10 mail.{domain}." for domain in exchangers]
    records += [f"mail.{domain}. 3600 A {address}" for domain, address in exchangers.items()]
    key = record_of(load(keys.dkim.read_bytes()))
    records += [
        f"mail.{SENDER_DOMAIN}. 3600 A {OUTSIDER}",
        f'{SENDER_DOMAIN}. 3600 TXT "v=spf1 include:_spf.{SENDER_DOMAIN} -all"',
        f'_spf.{SENDER_DOMAIN}. 3600 TXT "v=spf1 ip4:{OUTSIDER} -all"',
        f'_dmarc.{SENDER_DOMAIN}. 3600 TXT "v=DMARC1; p=reject"',
        f'{SELECTOR}._domainkey.{SENDER_DOMAIN}. 3600 TXT "{key[:250]}" "{key[250:]}"',
    ]
    (directory / "unbound.conf").write_text(_UNBOUND + "".join(f"    local-data: '{record}'\n" for record in records))
    unbound = start(directory / "unbound.log", "unbound", "-d", "-c", directory / "unbound.conf")
    wait_listening((LOCALHOST, 53), unbound, "unbound", START_TIMEOUT_S)
    return keys


def call(*command: str | Path, text: str = "") -> str:
    """Run a command with `text` as its input, and return its output.

    Raises:
        BenchFailed: the command failed.
    """
    done = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
    if done.returncode:
        raise BenchFailed(f"{' '.join(map(str, command))}: exit status {done.returncode}: {done.stderr.strip()}")
    return done.stdout


def start(log: Path, *command: str | Path) -> subprocess.Popen[bytes]:
    """Start a server whose output goes to `log`."""
    with log.open("ab") as output:
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True)
