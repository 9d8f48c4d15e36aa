"""Finds the SMTP servers for sendmail, whose callers (cron, PHP) pass no options or environment. In order:

--servers, SMTPRAFT_SMTP_SERVERS   a comma-separated list of HOST:PORT
/etc/smtpraft/smtp-servers         the same, or one per line: for a machine without a node, or to add other machines
SMTPRAFT_CONFIG, /etc/smtpraft/*.toml, SMTPRAFT_SMTP__LISTEN      smtp.listen of this machine's own nodes
none of these                      127.0.0.1:2525

Listeners that need a login are skipped. Those for a load balancer are tried last, with a PROXY header.
"""

from __future__ import annotations

import ipaddress
import os
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from smtpraft.admin.client import local_node
from smtpraft.admin.client.exits import CommandError, Exit
from smtpraft.cli.sendmail.machinefile import read_machine_file

SERVERS_FILE: Final = "smtp-servers"
SERVERS_VARIABLE: Final = "SMTPRAFT_SMTP_SERVERS"
SOCKET_UNITS: Final = "/etc/systemd/system/sockets.target.wants/smtpraft@{}.socket"
PORT_OF_SOCKET_UNIT: Final = 25
SUBMISSION_PORTS: Final = ("465", "587")
_LOOPBACK: Final = ipaddress.IPv4Address("127.0.0.1")


class SubmissionServer(NamedTuple):
    """An SMTP server. `proxied` means that it expects a PROXY header from this machine, for a local load balancer."""

    host: str
    port: int
    proxied: bool = False

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def find_servers(
    given: str, environ: Mapping[str, str], warn: Callable[[str], None] = lambda _: None
) -> tuple[list[SubmissionServer], str]:
    """Return the servers to try, in order, and the local node's `smtp.hostname` (`localhost` without a node).

    `given` is the value of `--servers`. `warn` is called if the file of servers cannot be read.

    Raises:
        CommandError: USAGE or CONFIG; a server or a configuration file is invalid.
    """
    named = given or environ.get(SERVERS_VARIABLE, "")
    servers = [_server(text) for text in _items(named)] if named else _in_file(warn)
    nodes = local_node.local_nodes(None, environ)
    hostname = next((name for node in nodes if (name := node.setting("smtp.hostname")) != "localhost"), "localhost")
    if servers:
        return servers, hostname
    found: list[SubmissionServer] = []
    for node in nodes:
        has_certificate = node.has_certificate
        entries = node.items("smtp.listen")
        own = [
            _for_node(node, _server(local_node.dialled(_address(text))), [text])
            for text in entries
            if not _wants_login(text.rpartition("=")[0].strip(), _address(text), has_certificate)
        ]
        found += sorted(own, key=lambda server: server.proxied)  # the balancer's listeners last
        if node.path is not None and os.path.exists(SOCKET_UNITS.format(node.path.stem)):
            same_port = [text for text in entries if text.endswith(f":{PORT_OF_SOCKET_UNIT}")]
            found.insert(0, _for_node(node, SubmissionServer("127.0.0.1", PORT_OF_SOCKET_UNIT), same_port))
    return found, hostname


def default_domain(environ: Mapping[str, str]) -> str:
    """Return the local node's `smtp.default_domain`, or ""."""
    domains = (node.setting("smtp.default_domain") for node in local_node.local_nodes(None, environ))
    return next(filter(None, domains), "")


def _address(entry: str) -> str:
    """Return an entry of `smtp.listen` without its role."""
    return entry.rpartition("=")[2].strip()


def _for_node(node: local_node.LocalNode, server: SubmissionServer, entries: list[str]) -> SubmissionServer:
    """Return `server`, with `proxied` set if `node` expects a PROXY header. `entries` are its lines of `smtp.listen`.

    This mirrors `smtp.server`, which is too slow to import.
    """
    with_proxy = set(map(_address, node.items("smtp.proxy_listeners")))
    if with_proxy and entries and with_proxy.isdisjoint(map(_address, entries)):
        return server
    return server._replace(proxied=any(_has_source(text, server.host) for text in node.items("smtp.proxy_protocol")))


def _wants_login(role: str, address: str, has_certificate: bool) -> bool:
    """True if a listener requires a login. This mirrors `config.ListenerRole`, which is too slow to import."""
    return role.startswith("submission") or (
        not role and has_certificate and address.rpartition(":")[2] in SUBMISSION_PORTS
    )


def _in_file(warn: Callable[[str], None]) -> list[SubmissionServer]:
    path = local_node.ETC / SERVERS_FILE
    lines = enumerate(read_machine_file(path, warn).split("\n"), start=1)
    return [_server(text, f"{path}:{number}: ") for number, line in lines for text in _items(line.partition("#")[0])]


def _items(text: str) -> list[str]:
    return [item.strip() for item in text.split(",") if item.strip()]


def _server(text: str, place: str = "") -> SubmissionServer:
    host, _, port = text.rpartition(":")
    if not host or not port.isascii() or not port.isdigit() or not 0 < int(port[:6]) < 65536:
        raise CommandError(Exit.USAGE, f"{place}{text!r} is not a valid server: write host:port")
    return SubmissionServer(host.strip("[]"), int(port))


def _has_source(network: str, host: str) -> bool:
    """True if `network` has the address from which this machine connects to its own address `host`."""
    try:
        source = ipaddress.ip_address(host)
    except ValueError:
        source = _LOOPBACK
    if source.version == 4 and source.is_loopback:
        source = _LOOPBACK
    try:
        return source in ipaddress.ip_network(network)
    except ValueError:
        return False
