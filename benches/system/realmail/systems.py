"""The systems that real mail runs through. Each has a certificate, a DKIM key, a user and the same routes."""

import asyncio
import json
import os
import signal
import subprocess
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Final, Protocol

from benches.system import launcher, postfix, rspamd
from benches.system.builds import Build, Measured
from benches.system.realmail import network, rules
from benches.system.realmail.network import (
    LMTP_PORT,
    LOCAL_DOMAIN,
    LOCALHOST,
    MAIL_STORE,
    PASSWORD,
    PROVIDER,
    PROVIDER_ACCOUNT,
    PROVIDER_DOMAIN,
    RELAYED_DOMAIN,
    SELECTOR,
    SENDER_DOMAIN,
    SMART_HOST,
    SMTP_PORT,
    SUBMISSION_PORT,
    USER,
    Keys,
)
from benches.system.realmail.workloads import Filters
from benches.system.smtptools import wait_listening
from smtpraft.config import SETTINGS, Config
from smtpraft.delivery.copies.files import FOLDER, MailboxCopy, read_copies
from smtpraft.setup.provision.domain import plan_domain
from smtpraft.tools.bench.cluster import DISCARD_DOMAIN
from smtpraft.tools.bench.processes import tree_seconds
from smtpraft.tools.bench.suite import BenchFailed
from smtpraft.tools.demo.nodes import DemoNode

WITH_RULES: Final = "rules"
"""The name of the nodes that get the table and the list of the module `rules`."""
WITH_COPIES: Final = "copies"
"""The name of the nodes that keep copies of the mail for the mailboxes."""
WITH_RETURN_PATH: Final = "return-path"
"""The name of the nodes whose route for relayed mail has a `return_path`."""
WITH_SUPPRESSION: Final = "suppression"
"""The name of the nodes that suppress dead addresses, and have a full list of them."""
TLS_GROUP: Final = "SMTPRAFT_DELIVERY__TLS_GROUP"
SENDER_CHECKS: Final = "SMTPRAFT_SMTP__SENDER_CHECKS"
COPIES: Final = "SMTPRAFT_DELIVERY__MAILBOX_COPIES_S"
RSPAMD_PORT: Final = 11332
RSPAMD_WORKERS: Final = 2

_COPIES_WRITTEN_S: Final = 30.0
_NODE: Final = f"""\
[node]
id = "{{node.id}}"
data_dir = "{{node.directory}}/data"

[cluster]
listen = "{LOCALHOST}:{{node.cluster_port}}"
peers = {{peers}}
secret_file = "{{secret}}"

[smtp]
listen = ["{{host}}:{SMTP_PORT}", "{{host}}:{SUBMISSION_PORT}"]
hostname = "{{node.id}}.{LOCAL_DOMAIN}"
local_domains = ["{LOCAL_DOMAIN}"]
relay_networks = ["{LOCALHOST}/32"]
recipients = "known"

[tls]
cert_file = "{{keys.certificate}}"

[[dkim.keys]]
domain = "{LOCAL_DOMAIN}"
selector = "{SELECTOR}"
key_file = "{{keys.dkim}}"

[delivery]
nameservers = ["{LOCALHOST}"]
inet = "ipv4"
private_destinations = true

[admin]
listen = "{LOCALHOST}:{{node.admin_port}}"
"""
_ROUTES: Final = {
    LOCAL_DOMAIN: f"lmtp://{MAIL_STORE}:{LMTP_PORT}",
    RELAYED_DOMAIN: f"smtp://{SMART_HOST}",
    DISCARD_DOMAIN: "discard:",
    "*": "mx:",
}

_POSTFIX_MAIN: Final = f"""\
myhostname = postfix.{LOCAL_DOMAIN}
inet_protocols = ipv4
inet_interfaces = {LOCALHOST}
mynetworks = {LOCALHOST}/32
default_process_limit = 110
in_flow_delay = 0
message_size_limit = 52428800
smtpd_peername_lookup = no
smtpd_client_connection_count_limit = 0
relay_domains = {LOCAL_DOMAIN}
relay_recipient_maps = hash:{{directory}}/mailboxes
relay_transport = lmtp:[{MAIL_STORE}]:{LMTP_PORT}
transport_maps = hash:{{directory}}/transports
smtpd_tls_security_level = may
smtpd_tls_chain_files = {{keys.certificate}}
smtpd_sasl_type = dovecot
smtpd_sasl_path = {{directory}}/dovecot/postfix
smtp_tls_security_level = may
smtp_tls_connection_reuse = yes
smtp_tls_session_cache_database = btree:$data_directory/smtp_scache
"""
_POSTFIX_MASTER: Final = f"""\
{LOCALHOST}:{SMTP_PORT} inet n - n - - smtpd
{LOCALHOST}:{SUBMISSION_PORT} inet n - n - - smtpd
  -o smtpd_tls_security_level=encrypt
  -o smtpd_sasl_auth_enable=yes
  -o smtpd_milters=unix:{{directory}}/opendkim.socket
lmtp unix - - n - - lmtp
provider unix - - n - - smtp
  -o smtp_generic_maps=hash:{{directory}}/senders
"""
_OPENDKIM: Final = f"""\
Mode s
Domain {LOCAL_DOMAIN}
Selector {SELECTOR}
KeyFile {{keys.dkim}}
RequireSafeKeys false
Canonicalization relaxed/relaxed
InternalHosts 127.0.0.0/8
Nameservers {LOCALHOST}
Socket local:{{directory}}/opendkim.socket
UMask 000
Syslog false
"""
_OPENDKIM_VERIFYING: Final = f"""\
Mode v
Nameservers {LOCALHOST}
Socket local:{{directory}}/opendkim.socket
UMask 000
Syslog false
"""
_OPENDMARC: Final = """\
SPFSelfValidate true
SPFIgnoreResults true
Socket local:{directory}/opendmarc.socket
UMask 000
Syslog false
"""
_POSTFIX_MILTERS: Final = {
    Filters.RSPAMD: f"inet:{network.POSTFIX_RSPAMD}:{RSPAMD_PORT}",
    Filters.SENDER_CHECKS: "unix:{directory}/opendkim.socket unix:{directory}/opendmarc.socket",
}
_DOVECOT: Final = """\
protocols = none
ssl = no
log_path = /dev/stderr
base_dir = {directory}/dovecot
state_dir = {directory}/dovecot
passdb {{
  driver = passwd-file
  args = {directory}/users
}}
service auth {{
  unix_listener postfix {{
    mode = 0666
  }}
}}
"""


class MailSystem(Protocol):
    """A system under test."""

    name: str
    """The first part of the names of its figures."""
    hosts: Sequence[str]
    sendmail: Sequence[str]
    """The command line of its `sendmail`, without the options for one message."""
    users: Sequence[str]
    """The logins that `begin` creates."""

    def begin(self) -> None:
        """Start it, and wait until it accepts mail."""
        ...

    def end(self) -> None:
        """Stop it."""
        ...

    def costs(self, warnings: list[str]) -> AbstractContextManager[Measured]:
        """Measure what a block costs. `cpu_us` is the CPU time of all its processes."""
        ...

    def wait_delivered(self) -> None:
        """Wait until its queue is empty."""
        ...

    def machines(self) -> list[list[int]]:
        """Return the pids that it has started, by the machine that they would run on."""
        ...

    def hosts_from_leader(self) -> Sequence[str]:
        """Return `hosts` with the leader first, so that its share of the clients does not depend on the election."""
        ...


class Nodes(Build):
    """A build's three nodes, set up for real mail."""

    users: Sequence[str] = (USER,)
    token = ""
    """Of the role `send`, if the nodes take mail by HTTP."""

    def __init__(
        self,
        name: str,
        program: Path,
        directory: Path,
        keys: Keys,
        number: int,
        *,
        workers: int,
        filters: Filters,
        tls_group: str,
        pauses: bool,
        more: Mapping[str, str] | None = None,
        takes_http: bool = False,
    ) -> None:
        """`number` selects the nodes' addresses, and `more` adds to their environment.

        If `tls_group` is "", the nodes follow the system.
        """
        self.hosts: Sequence[str] = [network.node_host(number, place) for place in range(3)]
        sendmail = launcher.sendmail_of(program, directory / "package")
        self.sendmail: Sequence[str] = [*sendmail, "--servers", f"{self.hosts[0]}:{SMTP_PORT}"]
        self._program = program
        self._takes_http = takes_http
        self._keys = keys
        environ = {**_with_routes(_ROUTES), "SMTPRAFT_SMTP__WORKERS": str(workers), **(more or {})}
        if tls_group:
            environ[TLS_GROUP] = tls_group
        self._rspamd_directory = directory / "rspamd" if filters is Filters.RSPAMD else None
        self._helpers: list[subprocess.Popen[bytes]] = []
        if filters is Filters.RSPAMD:
            environ["SMTPRAFT_SMTP__MILTERS"] = f"{self.hosts[0]}:{RSPAMD_PORT}"
        if filters is Filters.SENDER_CHECKS:
            environ[SENDER_CHECKS] = "true"
        if name == WITH_RETURN_PATH:
            environ |= _with_return_path()
        if name == WITH_SUPPRESSION:
            environ["SMTPRAFT_DELIVERY__SUPPRESS_S"] = "30d"
        self.keeps_copies = name == WITH_COPIES or COPIES in environ
        self._copies_count = 0  # that the disks must have
        environ.setdefault(COPIES, "1d" if self.keeps_copies else "0")
        super().__init__(name, program, directory, SMTP_PORT, environ, pauses=pauses)

    def _settings(self, node: DemoNode, secret: Path, sink_port: int) -> str:
        peers = json.dumps([f"{peer.id}={LOCALHOST}:{peer.cluster_port}" for peer in self.nodes if peer is not node])
        host = self.hosts[self.nodes.index(node)]
        send = f'\n[send]\nlisten = ["{host}:{network.HTTPS_PORT}"]\n' if self._takes_http else ""
        return _NODE.format(node=node, peers=peers, secret=secret, host=host, keys=self._keys) + send

    def begin(self) -> None:
        """Start the nodes and add the users. They share one rspamd, as they share one machine."""
        if self._rspamd_directory is not None:
            self._helpers.append(_start_rspamd(self._rspamd_directory, self.hosts[0]))
        super().begin()
        endpoint = f"{LOCALHOST}:{self.nodes[0].admin_port}"
        for user in self.users:
            network.call(
                self._program, "user", "add", user, "--password-file=-", "--endpoints", endpoint, text=PASSWORD
            )
        if self.name == WITH_RULES:
            self._load_rules(endpoint)
        if self.name == WITH_SUPPRESSION:
            command = ("list", "import", "suppressed", "-", "--expire", "30d", "--endpoints", endpoint)
            network.call(self._program, *command, text=rules.dead_addresses())
        if self._takes_http:
            self._add_token()

    def _add_token(self) -> None:
        """Make a token for `USER`. That needs an admin token, so the nodes are asked at their sockets from now on."""
        for node in self.nodes:
            node.admin_socket = node.directory / "data" / "admin.sock"
        at = ("--endpoints", self.nodes[0].endpoint)
        network.call(self._program, "secret", "new-token", *at)
        self.token = network.call(self._program, "token", "add", "bench", "--role=send", f"--login={USER}", *at).strip()

    def adopt_settings(self) -> None:
        """Move the running nodes' settings and keys into the cluster's document, as `smtpraft init` does."""
        settings = [f"{name}={value}" for name, value in self.environ.items() if name.startswith("SMTPRAFT_")]
        file = self.nodes[0].directory / "smtpraft.toml"
        network.call("env", *settings, self._program, "config", "adopt", "--config", file)
        for node in self.nodes:
            asyncio.run(self.wait_ready(node))

    def grant(self, user: str, address: str) -> None:
        """Let a login send as a further address. Postfix has no such restriction here."""
        endpoint = f"{LOCALHOST}:{self.nodes[0].admin_port}"
        network.call(self._program, "user", "grant", user, address, "--endpoints", endpoint)

    def _load_rules(self, endpoint: str) -> None:
        """Import the list, and reload the running nodes with the rules. An election makes the run invalid."""
        terms = [status["term"] for status in self.status()]
        network.call(
            self._program, "list", "import", rules.LIST_NAME, "-", "--endpoints", endpoint, text=rules.entries()
        )
        for node in self.nodes:
            with (node.directory / "smtpraft.toml").open("a") as file:
                file.write(rules.table())
            network.call(self._program, "reload", "--endpoints", f"{LOCALHOST}:{node.admin_port}")
        if [status["term"] for status in self.status()] != terms:
            raise BenchFailed("loading the list and the rules caused an election")

    def check_copies(self, new_count: int) -> None:
        """Wait until the nodes' disks have so many more sound copies than at the last call.

        Raises:
            BenchFailed: they have another number.
        """
        self._copies_count += new_count
        deadline = time.monotonic() + _COPIES_WRITTEN_S
        while (count := sum(map(_copies_count, self.nodes))) != self._copies_count:
            if time.monotonic() > deadline:
                raise BenchFailed(f"the nodes have {count} copies of {self._copies_count} deliveries")
            time.sleep(0.5)

    def machines(self) -> list[list[int]]:
        return [[node.process.pid] for node in self.nodes if node.process]

    def hosts_from_leader(self) -> Sequence[str]:
        first = self.nodes.index(self.find_leader())
        return [*self.hosts[first:], *self.hosts[:first]]

    def shared_cpu_s(self) -> float:
        return _cpu_s(self._helpers)

    def end(self) -> None:
        """Stop the nodes and rspamd."""
        super().end()
        _kill(self._helpers)


class PostfixWithHelpers(postfix.Instance):
    """Postfix, with opendkim to sign and Dovecot to check passwords, and with the milters for `filters`."""

    name = "postfix"
    hosts: Sequence[str] = (LOCALHOST,)
    users: Sequence[str] = (USER,)

    def __init__(self, directory: Path, keys: Keys, filters: Filters, more: str = "") -> None:
        """`more` has further lines for main.cf."""
        self._filters = filters
        main = _POSTFIX_MAIN + postfix.preferred_group() + more
        if filters is Filters.RSPAMD:  # our nodes look up the client's name for a milter, too
            main = main.replace("smtpd_peername_lookup = no", "smtpd_peername_lookup = yes")
        main += f"smtpd_milters = {_POSTFIX_MILTERS.get(filters, '')}\n"
        main, master = (text.format(directory=directory, keys=keys) for text in (main, _POSTFIX_MASTER))
        super().__init__(directory, main, master, (LOCALHOST, SMTP_PORT))
        self.sendmail: Sequence[str] = ["/usr/sbin/sendmail", "-C", str(directory / "etc")]
        self._helpers: list[subprocess.Popen[bytes]] = []
        (directory / "mailboxes").write_text("".join(f"{mailbox} OK\n" for mailbox in network.MAILBOXES))
        (directory / "transports").write_text(
            f"{RELAYED_DOMAIN} smtp:[{SMART_HOST}]\n{PROVIDER_DOMAIN} provider:[{PROVIDER}]\n"
        )
        (directory / "senders").write_text(f"@{SENDER_DOMAIN} {PROVIDER_ACCOUNT}\n")
        opendkim = _OPENDKIM_VERIFYING if filters is Filters.SENDER_CHECKS else _OPENDKIM
        (directory / "opendkim.conf").write_text(opendkim.format(directory=directory, keys=keys))
        (directory / "opendmarc.conf").write_text(_OPENDMARC.format(directory=directory))
        (directory / "dovecot.conf").write_text(_DOVECOT.format(directory=directory))

    def begin(self) -> None:
        """Start Postfix and its helpers.

        Raises:
            BenchFailed: one of them did not start.
        """
        directory = self.directory
        maps = [directory / name for name in ("mailboxes", "transports", "senders")]
        network.call("postmap", "-c", directory / "etc", *maps)
        hashed = network.call("doveadm", "-c", directory / "dovecot.conf", "pw", "-p", PASSWORD)  # bcrypt, its default
        (directory / "users").write_text("".join(f"{user}:{hashed}" for user in self.users))
        self._start_helper("opendkim.socket", "opendkim", "-f", "-x", directory / "opendkim.conf")
        self._start_helper("dovecot/postfix", "dovecot", "-F", "-c", directory / "dovecot.conf")
        if self._filters is Filters.SENDER_CHECKS:
            self._start_helper("opendmarc.socket", "opendmarc", "-f", "-c", directory / "opendmarc.conf")
        if self._filters is Filters.RSPAMD:
            self._helpers.append(_start_rspamd(directory / "rspamd", network.POSTFIX_RSPAMD))
        super().begin()

    def end(self) -> None:
        """Stop Postfix and its helpers."""
        super().end()
        _kill(self._helpers)

    def machines(self) -> list[list[int]]:
        return [[process.pid for process in (self._process, *self._helpers) if process]]

    def hosts_from_leader(self) -> Sequence[str]:
        return self.hosts

    @contextmanager
    def costs(self, warnings: list[str]) -> Iterator[Measured]:
        processes = [self._process, *self._helpers]
        spent = {"cpu_us": -_cpu_s(processes) * 1e6}
        yield spent
        spent["cpu_us"] += _cpu_s(processes) * 1e6

    def _start_helper(self, socket: str, program: str, *arguments: str | Path) -> None:
        log = self.directory / f"{program}.log"
        helper = network.start(log, program, *arguments)
        self._helpers.append(helper)
        deadline = time.monotonic() + network.START_TIMEOUT_S
        while not (self.directory / socket).exists():
            if helper.poll() is not None or time.monotonic() > deadline:
                raise BenchFailed(f"{program} did not start: {log.read_text().strip()}")
            time.sleep(0.05)


def with_relay(host: str) -> dict[str, str]:
    """Return the environment of nodes that send through the relay `host`, in place of `mx:`."""
    return _with_routes(_ROUTES | {"*": f"smtp://{host}"})


def with_program(domain: str, host: str) -> dict[str, str]:
    """Return the environment of nodes that also post the mail for `domain` to a program at `host`."""
    return _with_routes({domain: f"http://{host}/mail"} | _ROUTES)


def _with_return_path() -> dict[str, str]:
    more = {RELAYED_DOMAIN: f', return_path = "bounce.{LOCAL_DOMAIN}"'}
    routes = (f'{{ domain = "{domain}", to = "{to}"{more.get(domain, "")} }}' for domain, to in _ROUTES.items())
    return {"SMTPRAFT_DELIVERY__ROUTES": f"[{', '.join(routes)}]"}


def _with_routes(routes: Mapping[str, str]) -> dict[str, str]:
    return {"SMTPRAFT_DELIVERY__ROUTES": ",".join(f"{domain}={to}" for domain, to in routes.items())}


def as_init() -> dict[str, str]:
    """Return the environment of nodes with the mail settings of `smtpraft init --domain`, but for its ports."""
    settings = plan_domain([LOCAL_DOMAIN], [], [_ROUTES[LOCAL_DOMAIN]]).settings
    del settings["smtp.listen"]
    for name in ("smtp.recipients", "delivery.mailbox_copies_s"):  # `init` leaves their defaults; other rows do not
        settings[name] = SETTINGS[name].value_in(Config())
    return {f"SMTPRAFT_{name.upper().replace('.', '__')}": str(value).lower() for name, value in settings.items()}


def with_provider(directory: Path) -> dict[str, str]:
    """Return the environment of nodes that also have a route with `send_as`. `directory` gets its password."""
    password = directory / "provider-password"
    password.touch(mode=0o600)
    password.write_text(PASSWORD)
    provider = (
        f'{{ domain = "{PROVIDER_DOMAIN}", to = "smtp://{PROVIDER}", tls = "unchecked", '
        f'user = "{PROVIDER_ACCOUNT}", password_file = "{password}", send_as = "{PROVIDER_ACCOUNT}" }}'
    )
    others = [f'{{ domain = "{domain}", to = "{to}" }}' for domain, to in _ROUTES.items()]
    return {"SMTPRAFT_DELIVERY__ROUTES": f"[{', '.join([provider, *others])}]"}


def knows(program: Path, variable: str, value: str) -> bool:
    """True if the `smtpraft` executable `program` takes `value` in this environment variable."""
    environ = os.environ | {variable: value}
    done = subprocess.run([program, "config", "check"], env=environ, capture_output=True, text=True, check=False)
    return f"{variable}: " not in done.stderr


def _copies_count(node: DemoNode) -> int:
    return sum(isinstance(each, MailboxCopy) for each in read_copies(node.directory / "data" / FOLDER))


def _start_rspamd(directory: Path, host: str) -> subprocess.Popen[bytes]:
    address = (host, RSPAMD_PORT)
    process = network.start(directory.with_suffix(".log"), *rspamd.prepare(directory, address, workers=RSPAMD_WORKERS))
    wait_listening(address, process, "rspamd", network.START_TIMEOUT_S)
    return process


def _kill(helpers: Iterable[subprocess.Popen[bytes]]) -> None:
    """End these processes, each with its process group."""
    for helper in helpers:
        os.killpg(helper.pid, signal.SIGKILL)
        helper.wait()


def _cpu_s(roots: Iterable[subprocess.Popen[bytes] | None]) -> float:
    """Return the CPU time of these processes and all their descendants, living or dead."""
    return sum(tree_seconds(root.pid) for root in roots if root is not None)
