"""Finds the admin endpoint of the local node by reading its configuration, with the standard library only.

    --config, SMTPRAFT_CONFIG      the node configured in that file
    SMTPRAFT_ADMIN__LISTEN, …      the node configured by these variables, as in a container
    /etc/smtpraft/*.toml           the nodes that smtpraft@.service runs
    none of these                  127.0.0.1:8025

The endpoint is the node's Unix socket if this user can open it, otherwise `admin.listen`.
"""

import os
import socket
from collections import namedtuple
from collections.abc import Mapping
lazy import contextlib
lazy import ipaddress
lazy from pathlib import Path
lazy from typing import Any, Final

from smtpraft.client.exits import CommandError, Exit
lazy from smtpraft.client.toml_file import parse_toml, read_document

PORT_DEFAULT: Final = 8025
ETC: Final = "/etc/smtpraft"
ALIASES_FILE: Final = "aliases"
"""The file in `ETC` that `sendmail` reads beside /etc/aliases."""
DEFAULTS: Final[dict[str, str | bool | list[str]]] = {
    "node.data_dir": "./smtpraft-data",
    "admin.listen": f"127.0.0.1:{PORT_DEFAULT}",
    "admin.socket": "admin.sock",
    "admin.token_file": "",
    "admin.tls_cert_file": "",
    "smtp.listen": ["127.0.0.1:2525"],
    "smtp.hostname": "localhost",
    "smtp.default_domain": "",
    "smtp.proxy_protocol": [],
    "smtp.proxy_listeners": [],
    "tls.cert_file": "",
    "acme.enabled": False,
}
"""A copy of the defaults in `smtpraft.config`, which is too slow to import for a client command."""
_SET_BY_UNIT: Final = ("node.data_dir", "admin.token_file")
"""Those of `DEFAULTS` that `unit_variables` may set."""


class LocalEndpoint(namedtuple("LocalEndpoint", "endpoint token_file", defaults=[""])):  # noqa: PYI024
    """A node's admin endpoint and the file with its token ("" if it needs none)."""

    __slots__ = ()
    endpoint: str
    token_file: str


class LocalNode:
    """A local node's configuration: the file (None if it has none), the parsed document, and the environment."""

    def __init__(self, path: str | None, document: Mapping[str, Any], environ: Mapping[str, str]) -> None:
        self.path: Final = path
        self.document: Final = document
        self.environ: Final = environ

    @property
    def has_certificate(self) -> bool:
        """True if the node's SMTP listeners offer TLS."""
        return bool(self.setting("tls.cert_file")) or self.setting("acme.enabled").strip().lower() == "true"

    def setting(self, name: str) -> str:
        """Return the value of a string setting listed in `DEFAULTS`."""
        return str(self._given(name))

    def items(self, name: str) -> list[str]:
        """Return the value of a list setting listed in `DEFAULTS`."""
        given = self._given(name)
        if isinstance(given, str):
            with contextlib.suppress(ValueError):
                given = parse_toml(f"given = {given}")["given"]  # an array, as `config show` prints it
        return [item.strip() for item in (given.split(",") if isinstance(given, str) else map(str, given))]

    def _given(self, name: str) -> Any:
        section, _, key = name.partition(".")
        content = self.document.get(section)
        written = content.get(key) if isinstance(content, dict) else None
        unit_defaults = unit_variables(self.path) if name in _SET_BY_UNIT else {}
        return self.environ.get(_variable(name)) or written or unit_defaults.get(_variable(name)) or DEFAULTS[name]


def local_nodes(config: str | None, environ: Mapping[str, str]) -> list[LocalNode]:
    """Return the local nodes. If none is configured, return one with the default settings.

    Raises:
        CommandError: the given configuration file cannot be read.
    """
    found = []
    for file in config_files(config, environ):
        _, document, problems = read_document(file)
        if not problems:
            found.append(LocalNode(file, document, environ))
        elif config or environ.get("SMTPRAFT_CONFIG"):
            raise CommandError(Exit.CONFIG, *problems)
    return found or [LocalNode(None, {}, environ)]


def config_files(config: str | None, environ: Mapping[str, str]) -> list[str]:
    """Return the configuration files of the local nodes, valid or not. There are none if variables configure a node."""
    if path := config or environ.get("SMTPRAFT_CONFIG", ""):
        return [path]
    if any(_variable(name) in environ for name in DEFAULTS):
        return []
    try:
        return sorted(os.path.join(ETC, name) for name in os.listdir(ETC) if name.endswith(".toml"))
    except OSError:
        return []


def local_endpoints(config: str | None, environ: Mapping[str, str]) -> list[LocalEndpoint]:
    """Return the admin endpoints of the local nodes.

    Raises:
        CommandError: the given configuration file cannot be read.
    """
    return [_endpoint_of(node) for node in local_nodes(config, environ)]


def page_beside(endpoint: str, config: str | None, environ: Mapping[str, str]) -> str:
    """Return the URL of the status page of the node at `endpoint`; "" for a Unix socket that is no local node's."""
    if not endpoint.startswith("unix:"):
        return f"{'' if '://' in endpoint else 'http://'}{endpoint.rstrip('/')}/"
    with contextlib.suppress(CommandError):
        for node in local_nodes(config, environ):
            if _endpoint_of(node).endpoint == endpoint:
                return page_url(node.setting("admin.listen"), has_tls=bool(node.setting("admin.tls_cert_file")))
    return ""


def data_dirs_behind(endpoint: str, config: str | None, environ: Mapping[str, str]) -> list[str]:
    """Return the possible data directories of the node at `endpoint`; none if it is not known as a local node."""
    path = os.path.abspath(endpoint.removeprefix("unix:")) if endpoint.startswith("unix:") else None
    with contextlib.suppress(CommandError):
        for node in local_nodes(config, environ):
            if path in _socket_paths(node) or endpoint == _tcp_endpoint(node):
                return _data_dirs(node)
    return [] if path is None else [os.path.dirname(path)]  # the socket's default place


def page_url(listen: str, *, has_tls: bool) -> str:
    """Return the URL at which a node's machine reaches its status page. `listen` is its `admin.listen`."""
    return f"{'https' if has_tls else 'http'}://{dialled(listen)}/"


def unit_variables(path: str | None) -> dict[str, str]:
    """Return the environment variables that `smtpraft@.service` adds to the configuration file at `path`.

    The result is empty unless the file is in `etc/smtpraft` and the unit is installed or has run on that system. The
    system may be another machine's disk that is mounted here. A container has no unit (`runtime/service_manager.py`).
    """
    root = system_root(path)
    if path is None or root is None or os.environ.get("SMTPRAFT_MANAGER", "systemd") != "systemd":
        return {}
    folder, state = root / "etc/smtpraft", root / "var/lib/smtpraft"
    units = (root / at / "systemd/system/smtpraft@.service" for at in ("etc", "lib", "usr/lib"))
    if not any(map(os.path.exists, (state, *units))):  # unlike Path.exists, it never raises PermissionError
        return {}
    name = Path(path).stem
    variables = {"SMTPRAFT_NODE__ID": name, "SMTPRAFT_NODE__DATA_DIR": str(state / name)}
    for variable, file in (("CLUSTER__SECRET_FILE", "secret"), ("ADMIN__TOKEN_FILE", "admin-token")):
        if os.path.exists(folder / file):
            variables[f"SMTPRAFT_{variable}"] = str(folder / file)
    return variables


def system_root(path: str | None) -> Path | None:
    """Return the root of the system in whose `etc/smtpraft` the file at `path` is, or None if it is elsewhere."""
    folder = Path(path or "").resolve().parent
    return folder.parents[1] if path is not None and folder.parts[-2:] == Path(ETC).parts[-2:] else None


def _variable(name: str) -> str:
    return f"SMTPRAFT_{name.replace('.', '__').upper()}"


def _endpoint_of(node: LocalNode) -> LocalEndpoint:
    """Return a node's admin endpoint: its Unix socket if that accepts a connection, otherwise `admin.listen`."""
    for path in _socket_paths(node):
        if _listens(path):
            return LocalEndpoint(f"unix:{path}")
    return LocalEndpoint(_tcp_endpoint(node), node.setting("admin.token_file"))


def _data_dirs(node: LocalNode) -> list[str]:
    """Return the possible data directories of a node: its file's, and the one that its unit sets."""
    named = (node.setting("node.data_dir"), unit_variables(node.path).get(_variable("node.data_dir"), ""))
    return list(dict.fromkeys(filter(None, named)))


def _socket_paths(node: LocalNode) -> list[str]:
    return [os.path.abspath(os.path.join(data_dir, node.setting("admin.socket"))) for data_dir in _data_dirs(node)]


def _tcp_endpoint(node: LocalNode) -> str:
    scheme = "https://" if node.setting("admin.tls_cert_file") else ""
    return scheme + dialled(node.setting("admin.listen"))


def _listens(path: str) -> bool:
    """True if this user can connect to the Unix socket at `path`."""
    with socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(0.2)
        try:
            probe.connect(path)
        except OSError:
            return False
    return True


def dialled(text: str) -> str:
    """Return HOST:PORT to connect to for a typed or listening address. A bare port or a wildcard means loopback."""
    host, port = text, ""
    if text.startswith("["):
        inner, _, rest = text[1:].partition("]")
        host, port = inner, rest.removeprefix(":")
    elif text.count(":") == 1:
        host, _, port = text.partition(":")
    elif text.isascii() and text.isdigit():
        host, port = "", text
    if host in ("", "0.0.0.0"):  # noqa: S104
        host = "127.0.0.1"
    elif ":" in host:
        with contextlib.suppress(ValueError):
            host = "::1" if ipaddress.IPv6Address(host).is_unspecified else host
    return f"[{host}]:{port or PORT_DEFAULT}" if ":" in host else f"{host}:{port or PORT_DEFAULT}"
