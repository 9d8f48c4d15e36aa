"""Read the settings: environment over file over default, and say where each value came from.

Order of precedence: environment (`SMTPRAFT_CLUSTER__ELECTION_TIMEOUT_MS=…`), file, default. Strict: an unknown key is
an error that names it, its file and its line. Everything that is wrong is told at once: the default stands in for what
cannot be read, so that the rules see all the rest.
"""

from __future__ import annotations

import difflib
import json
import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import msgspec

from smtpraft.client.document import read_document
from smtpraft.client.local_node import unit_variables
from smtpraft.cluster.base.addresses import Peer, parse_advertise, parse_listen, parse_peer, parse_peers
from smtpraft.cluster.network.secret import check_secret_policy
from smtpraft.config import (
    SECTIONS,
    SETTINGS,
    Address,
    Config,
    ConfigError,
    DkimKeySettings,
    find_problems,
    find_warnings,
    parse_listener,
)
from smtpraft.delivery.routes import Routes
from smtpraft.logins.source import parse_users
from smtpraft.mail.mailbox import canonical_domain
from smtpraft.node import advice
from smtpraft.node.values import Mistakes, shown, value_of
from smtpraft.smtp.command import AddressError, parse_path
from smtpraft.types import NodeId

ENVIRONMENT_PREFIX: Final = "SMTPRAFT_"
ENVIRONMENT_FILE: Final = "SMTPRAFT_CONFIG"
UNIT: Final = "smtpraft@.service"
JOIN_VARIABLE: Final = "SMTPRAFT_CLUSTER__JOIN"


@dataclass(frozen=True, slots=True)
class Loaded:
    """A configuration. `sources["smtp.listen"]` is `default`, `FILE:LINE` or a variable's name."""

    config: Config
    path: str | None
    sources: Mapping[str, str]
    warnings: tuple[str, ...]


def load(path: str | None = None, environ: Mapping[str, str] | None = None, *, as_unit: bool = False) -> Loaded:
    """Read the file at `path` (or the one `SMTPRAFT_CONFIG` names, or none), lay the environment over it and check all.

    `as_unit`: for a command that somebody types, with what `smtpraft@.service` sets beside its file.

    Raises:
        ConfigError: with everything that is wrong, one line each.
    """
    loaded, problems = examine(path, environ, as_unit=as_unit)
    if problems:
        raise ConfigError(*problems)
    return loaded


def examine(
    path: str | None = None, environ: Mapping[str, str] | None = None, *, as_unit: bool = False
) -> tuple[Loaded, list[str]]:
    """As `load`, but return what is wrong; the settings then have the default where a value cannot be read."""
    environ = os.environ if environ is None else environ
    given = _Given()
    if path == "":
        given.warnings.append("--config names no file (a variable that is not set?); the defaults and variables hold")
    path = path or environ.get(ENVIRONMENT_FILE) or None
    unit = unit_variables(path) if as_unit else {}
    given.read_environment(unit, UNIT)
    if path is not None:
        given.read_file(path)
    given.warnings += given.differences(unit)
    given.read_environment(environ)
    given.warnings += advice.stray_variables(environ, SETTINGS)
    config = msgspec.convert(given.tree, Config)
    rules = [*find_problems(config), *_part_problems(config)]
    problems = given.problems + [_with_source(rule, given.sources) for rule in rules if not given.blames(rule)]
    if not problems:  # with defaults in the place of what is wrong, some of it would be false
        given.warnings += [*find_warnings(config), *advice.advise(config)]
    return Loaded(config, path, given.sources, tuple(given.warnings)), problems


class _Given:
    """What a file and the environment say, as far as it can be read."""

    def __init__(self) -> None:
        self.tree: dict[str, dict[str, object]] = {section: {} for section in SECTIONS}
        self.sources = dict.fromkeys(SETTINGS, "default")
        self.problems: list[str] = []
        self.warnings: list[str] = []
        self._wrong: set[str] = set()

    def read_file(self, path: str) -> None:
        """Take in what the file at `path` sets."""
        text, document, problems = read_document(path)
        self.problems += problems
        if not problems and not any(document.values()):
            self.warnings.append(
                f"{path} sets nothing: with defaults alone this is a cluster of one node, in ./smtpraft-data"
            )
        for section, content in document.items():
            where = f"{path}{_line_of(text, section, None)}"
            if section not in SECTIONS:
                self.problems.append(f"{where}: {_unknown_section(section, content)}")
            elif not isinstance(content, dict):
                self.problems.append(f"{where}: {section} must be a section: write [{section}] on a line of its own")
            else:
                for key, value in content.items():
                    where = f"{path}{_line_of(text, section, key)}"
                    if f"{section}.{key}" in SETTINGS:
                        self._set(f"{section}.{key}", value, where)
                    else:
                        self.problems.append(f"{where}: unknown setting `{key}` in [{section}]{_home(key, section)}")

    def differences(self, unit: Mapping[str, str]) -> Iterator[str]:
        """Yield what the file sets otherwise than the unit, which counts more."""
        for variable, value in unit.items():
            section, _, key = variable.removeprefix(ENVIRONMENT_PREFIX).lower().partition("__")
            if (written := self.tree[section].get(key, value)) != value and section == "node":
                yield (
                    f"{self.sources[f'{section}.{key}']}: {section}.{key} = {shown(written)}: under smtpraft@.service "
                    f"it is {shown(value)}, whatever the file says"
                )

    def read_environment(self, environ: Mapping[str, str], source: str = "") -> None:
        """Take in the variables that are settings; `source` is where they come from, if not by their names."""
        for name in sorted(environ):
            # One underscore is not ours: Kubernetes sets SMTPRAFT_SERVICE_HOST and the like in every pod.
            if not name.startswith(ENVIRONMENT_PREFIX) or "__" not in name:
                continue
            section, _, key = name.removeprefix(ENVIRONMENT_PREFIX).lower().partition("__")
            if section not in SECTIONS:
                self.problems.append(f"{name}: unknown section [{section}]{_nearest(section, SECTIONS)}")
            elif f"{section}.{key}" not in SETTINGS:
                self.problems.append(f"{name}: unknown setting `{key}` in [{section}]{_home(key, section)}")
            else:
                self._set(f"{section}.{key}", environ[name], source or name)

    def _set(self, name: str, given: object, where: str) -> None:
        """Set `name` to what `given` means; `where` it stands."""
        self._wrong.discard(name)  # a variable takes the place of what the file says
        section, _, key = name.partition(".")
        try:
            value = value_of(name, given, SETTINGS[name].kind)
        except Mistakes as error:
            for text in error.texts:
                self._complain(name, text, where)
            if not error.rest:
                return
            self._wrong.discard(name)
            value = error.rest  # the rules see the others
        except ValueError as error:
            self._complain(name, str(error), where)
            return
        if isinstance(value, str):
            said, wrong = advice.odd_text(name, value)
            if wrong:
                self._complain(name, f"{shown(value)}: {said}", where)
                return
            if said:
                self.warnings.append(f"{where}: {name} = {shown(value)}: {said}")
        self.tree[section][key] = value
        self.sources[name] = where

    def _complain(self, name: str, text: str, where: str) -> None:
        section, _, key = name.partition(".")
        self.tree[section].pop(key, None)
        self._wrong.add(name)
        said = f"{name}{'' if text.startswith('[') else ': '}{text}"
        self.problems.append(f"{where}: {text if where.startswith(ENVIRONMENT_PREFIX) else said}")

    def blames(self, text: str) -> bool:
        """True if `text` is about a setting that could not be read, for which its default stands in."""
        return any(re.search(rf"\b{re.escape(name.partition('.')[2])}\b", text) for name in self._wrong)


def _unknown_section(section: str, content: object) -> str:
    if not isinstance(content, dict) and (homes := _homes(section)):
        return f"unknown section [{section}]: the setting `{section}` belongs below {' or '.join(homes)}"
    return f"unknown section [{section}]{_nearest(section, SECTIONS)}"


def _home(key: str, section: str) -> str:
    """Say where a setting belongs that `section` has not."""
    if homes := _homes(key.lower().replace("-", "_")):
        return f" (it belongs below {' or '.join(homes)})"
    return _nearest(key, SECTIONS[section].__struct_fields__)


def _homes(key: str) -> list[str]:
    return [f"[{section}]" for section, kind in SECTIONS.items() if key in kind.__struct_fields__]


def _part_problems(config: Config) -> Iterator[str]:
    """Yield what the parts themselves find wrong with their addresses and routes."""
    yield from _member_problems(config)
    routes = config.delivery.routes
    wrong = [problem for route in routes for problem in _told(Routes, [route])]
    yield from (f"delivery.routes: {problem}" for problem in wrong or _told(Routes, routes))
    if not wrong:
        yield from _bare_ports(config)
    yield from _listen_problems(config)
    yield from _address_problems(config)
    yield from _told(parse_users, config.auth.users)
    yield from _dkim_problems(config)
    for pair in config.tls.more:
        for path in (pair.cert_file, pair.key_file):
            said, is_error = advice.odd_text("tls.more", path)
            if is_error:
                yield f"tls.more: {shown(path)}: {said}"


def _bare_ports(config: Config) -> Iterator[str]:
    """Yield ports in the place of a host: the C library takes 2600 for the address 0.0.10.40."""
    for destination in Routes(config.delivery.routes).destinations:
        if destination.host.isdigit():
            url = f"{destination.transport.value}://"
            yield f"delivery.routes: {url}{destination.host} names no host; write {url}127.0.0.1:{destination.host}"
    for setting, texts in (("smtp.listen", config.smtp.listen), ("admin.listen", [config.admin.listen])):
        for text in texts:
            host, colon, port = text.rpartition("=")[2].partition(":")
            if colon and host.isdigit():
                yield f"{setting}: {text!r}: {host} is no host; write an address, as in 127.0.0.1:{port}"


def _member_problems(config: Config) -> Iterator[str]:
    """Yield what is wrong with this node's address and those of the others, each by itself first."""
    cluster = config.cluster
    wrong = [problem for entry in cluster.peers for problem in _told(parse_peer, entry)]
    wrong += _told(parse_listen, cluster.listen)
    wrong += [problem for entry in cluster.join for problem in _told(parse_listen, entry, "cluster.join")]
    wrong += _told(parse_advertise, cluster.advertise) if cluster.advertise else []
    yield from wrong
    if wrong:
        return
    try:
        others = parse_peers(cluster.peers, NodeId(config.node.id))
        listen = parse_listen(cluster.listen)
        for peer in others:
            if (peer.host, peer.port) == listen:
                yield f"cluster.peers: {str(peer)!r} has the address of this node itself (cluster.listen)"
        seeds = [Peer(NodeId("cluster.join"), *parse_listen(text, "cluster.join")) for text in cluster.join]
        if (others or seeds) and not cluster.secret_file:
            check_secret_policy(None, listen, [*others, *seeds])
    except ConfigError as error:
        yield str(error)


def _told(check: Callable[..., object], *arguments: object) -> list[str]:
    """Return what `check` finds wrong."""
    try:
        check(*arguments)
    except ConfigError as error:
        return [str(error)]
    return []


def _listen_problems(config: Config) -> Iterator[str]:
    """Yield the listeners that cannot all be opened."""
    wanted = [("smtp.listen", text) for text in config.smtp.listen] + [("admin.listen", config.admin.listen)]
    if config.cluster.peers or config.cluster.join or config.cluster.secret_file:
        wanted.insert(0, ("cluster.listen", config.cluster.listen))
    taken: dict[Address, str] = {}
    for setting, text in wanted:
        try:
            address = parse_listener(text).address
        except ValueError:
            continue  # told by itself
        if address.port and address in taken:
            yield f"{setting}: {text!r} is also in {taken[address]}; each listener needs an address of its own"
        taken.setdefault(address, setting)


def _address_problems(config: Config) -> Iterator[str]:
    """Yield what is no mail address or domain."""
    postmaster = config.smtp.postmaster
    if postmaster:
        try:
            path, rest = parse_path(f"<{postmaster}>")
        except AddressError as error:
            yield f"smtp.postmaster = {json.dumps(postmaster)}: {error}; write a whole address, postmaster@example.org"
        else:
            if rest or not path.domain:
                yield f"smtp.postmaster = {json.dumps(postmaster)}: write a whole address, postmaster@example.org"
    for domain in config.smtp.local_domains:
        if not _is_domain(domain):
            yield f"smtp.local_domains: {domain!r} is no domain"


def _is_domain(text: str) -> bool:
    name = text.removesuffix(".")
    try:
        path, rest = parse_path(f"<postmaster@{name}>")
    except AddressError:
        return False
    return not rest and path.domain == name


def _dkim_problems(config: Config) -> Iterator[str]:
    places: set[tuple[str, str]] = set()
    for key in config.dkim.keys:
        yield from key_name_problems(key)
        place = (canonical_domain(key.domain), key.selector.lower())
        if place in places:
            yield (
                f"dkim.keys: {key.selector}._domainkey.{key.domain} is there twice; a second key needs a selector of "
                "its own"
            )
        places.add(place)


def key_name_problems(key: DkimKeySettings) -> Iterator[str]:
    """Yield what is wrong with the names of a signing key; its file is read by who uses it."""
    if not _is_domain(key.domain) or key.domain.startswith("["):
        yield f"dkim.keys: {key.domain!r} is no domain"
    if not re.fullmatch(r"[A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+)*", key.selector):
        yield f"dkim.keys: {key.selector!r} is no selector: write letters, digits and hyphens, as in s1"
    said, wrong = advice.odd_text("dkim.keys", key.key_file)
    if wrong or not key.key_file:
        yield f"dkim.keys: key_file = {shown(key.key_file)}: {said or 'must name the file of a private key'}"


def _line_of(text: str, section: str, key: str | None) -> str:
    """Return `:line` of a section or of a key in it, or nothing when it is written in a way that this search misses."""
    current = None
    for number, line in enumerate(text.splitlines(), start=1):
        if header := re.match(r"\s*\[\s*([\w-]+)\s*]", line):
            current = header[1]
            if key is None and current == section:
                return f":{number}"
        wanted, inside = (section, None) if key is None else (key, section)
        if current == inside and re.match(rf"\s*[\"']?{re.escape(wanted)}[\"']?\s*=", line):
            return f":{number}"
        if key is not None and current is None and re.match(rf"\s*{re.escape(section)}\.{re.escape(key)}\s*=", line):
            return f":{number}"
    return ""


def _nearest(word: str, known: Mapping[str, object] | Sequence[str]) -> str:
    near = difflib.get_close_matches(word.lower(), list(known), n=1)
    return f" (did you mean `{near[0]}`?)" if near else f" (known: {', '.join(known)})"


def _with_source(problem: str, sources: Mapping[str, str]) -> str:
    match = re.match(r"\w+\.\w+", problem)
    source = sources.get(match[0], "default") if match else "default"
    return problem if source == "default" else f"{source}: {problem}"
