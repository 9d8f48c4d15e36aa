"""Finds the SMTP servers for sendmail, whose callers (cron, PHP) pass no options or environment. In order:

--servers, SMTPRAFT_SMTP_SERVERS   HOST or HOST:PORT, separated by commas or blanks; the default port is 25
/etc/smtpraft/smtp-servers         the same, or one per line: for a machine without a node, or to add other machines
SMTPRAFT_CONFIG, /etc/smtpraft/*.toml, SMTPRAFT_SMTP__LISTEN      smtp.listen of this machine's own nodes
none of these                      127.0.0.1:2525

Listeners that need a login are skipped. Those for a load balancer are tried last, with a PROXY header.
A fault in a file or a variable is skipped with a warning, because cron does not send a message again.
"""

import os
from collections import namedtuple
from collections.abc import Callable, Iterator, Mapping
lazy import ipaddress
lazy from typing import Final

from smtpraft.cli.sendmail.machinefile import read_machine_file
from smtpraft.client import local_node
from smtpraft.client.exits import CommandError, Exit
from smtpraft.protocols.mail.mailbox import dns_name
lazy from smtpraft.client.toml_file import read_document

SERVERS_FILE: Final = "smtp-servers"
SERVERS_VARIABLE: Final = "SMTPRAFT_SMTP_SERVERS"
SOCKET_UNITS: Final = "/etc/systemd/system/sockets.target.wants/smtpraft@{}.socket"
PORT_DEFAULT: Final = 25
PORT_OF_SOCKET_UNIT: Final = 25
SUBMISSION_PORTS: Final = ("465", "587")
_LOOPBACK: Final = "127.0.0.1"


class SubmissionServer(namedtuple("SubmissionServer", "host port proxied", defaults=[False])):  # noqa: PYI024
    """An SMTP server. `proxied` means that it expects a PROXY header from this machine, for a local load balancer."""

    __slots__ = ()
    host: str
    port: int
    proxied: bool

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def find_servers(
    given: str, environ: Mapping[str, str], warn: Callable[[str], None] = lambda _: None
) -> tuple[list[SubmissionServer], str]:
    """Return the servers to try, in order, and the local node's `smtp.hostname` (`localhost` without a node).

    `given` is the value of `--servers`. `warn` is called for all that is not used.

    Raises:
        CommandError: USAGE; `given` is invalid.
    """
    try:
        servers = [_server(word) for word in given.replace(",", " ").split()]
    except ValueError as error:
        raise CommandError(Exit.USAGE, str(error)) from None
    servers = servers or list(_in_line(environ.get(SERVERS_VARIABLE, ""), SERVERS_VARIABLE, warn))
    servers = servers or list(_in_file(warn))
    nodes = _local_nodes(environ, warn)
    hostname = next((name for node in nodes if (name := node.setting("smtp.hostname")) != "localhost"), "localhost")
    if servers:
        return servers, hostname
    for node in nodes:
        try:
            servers += _listeners(node, warn)
        except TypeError:
            warn(f"{node.path}: not used: smtp.listen, smtp.proxy_protocol and smtp.proxy_listeners must be lists")
    return servers, hostname


def default_domain(environ: Mapping[str, str], warn: Callable[[str], None]) -> str:
    """Return the local node's `smtp.default_domain`, or ""."""
    for node in _local_nodes(environ, lambda _: None):  # `find_servers` has warned of the files
        domain = node.setting("smtp.default_domain")
        if dns_name(domain):
            return domain.removesuffix(".")
        if domain:
            warn(f"smtp.default_domain: not used: {domain!r} is not a domain")
    return ""


def _local_nodes(environ: Mapping[str, str], warn: Callable[[str], None]) -> list[local_node.LocalNode]:
    """Return the nodes with valid files. If there is none, use the valid lines of the others: their nodes may run."""
    valid, faulty = [], []
    for file in local_node.config_files(None, environ):
        _, document, problems = read_document(file)
        node = local_node.LocalNode(file, document, environ)
        if not problems:
            valid.append(node)
        elif environ.get("SMTPRAFT_CONFIG") or os.access(file, os.R_OK):  # a node's file may be closed to users
            warn(f"not used: {problems[0]}")
            faulty.append(node)
    return valid or faulty or [local_node.LocalNode(None, {}, environ)]


def _listeners(node: local_node.LocalNode, warn: Callable[[str], None]) -> list[SubmissionServer]:
    """Return a node's listeners that need no login. Raises TypeError if a setting is no list."""
    entries = node.items("smtp.listen")
    found = [
        _for_node(node, server, [text])
        for text in entries
        if not _wants_login(text.rpartition("=")[0].strip(), _address(text), node.has_certificate)
        for server in _in_line(local_node.dialled(_address(text)), "smtp.listen", warn)
    ]
    found.sort(key=lambda server: server.proxied)  # the balancer's listeners last
    if node.path is not None and os.path.exists(_socket_unit(node.path)):
        same_port = [text for text in entries if text.endswith(f":{PORT_OF_SOCKET_UNIT}")]
        found.insert(0, _for_node(node, SubmissionServer(_LOOPBACK, PORT_OF_SOCKET_UNIT), same_port))
    return found


def _socket_unit(config_file: str) -> str:
    return SOCKET_UNITS.format(os.path.splitext(os.path.basename(config_file))[0])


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


def _in_file(warn: Callable[[str], None]) -> Iterator[SubmissionServer]:
    path = f"{local_node.ETC}/{SERVERS_FILE}"
    for number, line in enumerate(read_machine_file(path, warn).split("\n"), start=1):
        yield from _in_line(line.partition("#")[0], f"{path}:{number}", warn)


def _in_line(line: str, place: str, warn: Callable[[str], None]) -> Iterator[SubmissionServer]:
    """Yield the servers in `line`. A bad word spoils all between two commas: `mx1 587` does not mean port 25."""
    for part in line.split(","):
        try:
            servers = [_server(word) for word in part.split()]
        except ValueError as error:
            warn(f"{place}: not used: {error}")
        else:
            yield from servers


def _server(word: str) -> SubmissionServer:
    """Parse HOST:PORT, or else HOST. Raises ValueError."""
    host, _, port = word.rpartition(":")
    if _is_host(host) and port.isascii() and port.isdigit() and len(port) <= 6 and 0 < int(port) < 65536:
        return SubmissionServer(host.strip("[]"), int(port))
    if _is_host(word) and not word.isdigit():
        return SubmissionServer(word.strip("[]"), PORT_DEFAULT)
    raise ValueError(f"{word!r:.300} is not a valid server: write host or host:port")


def _is_host(text: str) -> bool:
    """True if `text` is a name or an IP address, with or without brackets."""
    host = text.strip("[]")
    if dns_name(host):  # an IPv4 address has the form of a name
        return True
    try:
        ipaddress.IPv6Address(host)
    except ValueError:
        return False
    return True


def _has_source(network: str, host: str) -> bool:
    """True if `network` has the address from which this machine connects to its own address `host`."""
    try:
        source = ipaddress.ip_address(host)
    except ValueError:
        source = ipaddress.ip_address(_LOOPBACK)
    if source.version == 4 and source.is_loopback:
        source = ipaddress.ip_address(_LOOPBACK)
    try:
        return source in ipaddress.ip_network(network)
    except ValueError:
        return False
