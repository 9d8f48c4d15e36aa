"""The steps that make this machine a node. `init`, `join` and `restore` share them, and each step can be repeated.

    NewMachine(arguments)  →  rewrite or prepare  →  check  →  try_stores  →  write  →  running  →  print_result

Nothing changes before `write`. With `--no-install`, and in a container, the node runs as a child for as long as the
command needs it.
"""

import asyncio
import contextlib
import logging
import os
import re
import shlex
import subprocess
import sys
import tempfile
import time
from argparse import Namespace
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from msgspec import structs

from smtpraft.admin.server import SOCKET_PATH_BYTES_MAX
from smtpraft.admin.troubles.findings import CheckLevel
from smtpraft.client.api import ApiClient, EndpointError
from smtpraft.client.exits import CommandError, Exit
from smtpraft.client.local_node import ALIASES_FILE, ETC
from smtpraft.client.output import printable
from smtpraft.client.toml_file import read_document
from smtpraft.config import SETTINGS, Config, RouteSettings
from smtpraft.control import editing
from smtpraft.control.bundle import Bundle
from smtpraft.runtime.environment import command_of, search_path
from smtpraft.runtime.files import replace_file, sync_directory
from smtpraft.runtime.keyfiles.files import UnusableFile
from smtpraft.runtime.keyfiles.secrets import read_shared_secret
from smtpraft.runtime.service_manager import has_systemd, manager
from smtpraft.setup.checks.servers import route_findings
from smtpraft.setup.provision import install, units
from smtpraft.setup.provision.folders import aliases_file, config_of
from smtpraft.setup.provision.keys import SECRET_FILES, new_secret
from smtpraft.setup.provision.moving import moved, on_loopback, service_files, unpacked
from smtpraft.setup.provision.options import domain_of, given_settings, parse_node, parsed
from smtpraft.setup.provision.plan import PlannedNode
from smtpraft.setup.provision.text import settings_text

STATE: Final = Path("/var/lib/smtpraft")
WAIT_S: Final = 600.0  # a node reads its whole queue when it starts
_REQUEST_S: Final = 75.0
_REMIND_S: Final = 10.0
_LOG_LINES: Final = 10
_DATA_DIR_VARIABLE: Final = "SMTPRAFT_NODE__DATA_DIR"
_NOT_HERE: Final = "correct --node. If a gateway (NAT) has the public address, add --nat"


@dataclass(frozen=True, slots=True)
class NodeFolder:
    """The files of a node, before they are written."""

    node: PlannedNode
    file: Path
    text: str
    """The content of `file`."""
    config: Config
    files: dict[Path, bytes] = field(repr=False)
    """All other files."""
    is_kept: bool = False
    """True if `text` is made of the file that this machine has already."""

    @property
    def has_service(self) -> bool:
        """True if `text` has a setting of the service."""
        return bool(editing.split(self.text)[1])

    @property
    def unit(self) -> str:
        """The name of the node's systemd unit."""
        return f"smtpraft@{self.node.id}"

    @property
    def socket(self) -> Path:
        """The path of the node's Unix socket."""
        return Path(self.config.node.data_dir, self.config.admin.socket)


def progress(text: str) -> None:
    """Say what the command is doing, on stderr."""
    print(printable(text), file=sys.stderr, flush=True)


def answer(client: ApiClient, path: str, method: str = "GET") -> dict[str, Any]:
    """Return the node's answer to a request without arguments, or raise CommandError."""
    return client.request(method, path, {} if method == "POST" else None).result()


class NewMachine:
    """This machine, and the options of `cli.parser.machines.new_machine`. All methods raise CommandError."""

    def __init__(self, arguments: Namespace) -> None:
        self._arguments = arguments
        self.installs = not (arguments.no_install or manager().is_container)
        self.folder = Path(os.path.abspath(arguments.folder or ETC))
        self.settings = given_settings(arguments.set)
        self._check_child: Callable[[], None] = lambda: None
        if fixed := sorted(self.settings.keys() & {"cluster.found", "cluster.join", *SECRET_FILES.values()}):
            raise CommandError(Exit.USAGE, f"--set {fixed[0]}: this command sets it; leave it out")
        if "node.data_dir" in self.settings and (place := _container_data_dir()):
            raise CommandError(Exit.USAGE, f"--set node.data_dir: a container uses {place}; mount your folder there")
        if not self.installs:
            return
        if self.folder != Path(ETC) or "node.data_dir" in self.settings:
            raise CommandError(Exit.USAGE, f"the systemd unit uses {ETC} and {STATE}: other folders need --no-install")
        if os.geteuid() != 0:
            advice = "run it as root, or add --no-install --folder DIR"
            raise CommandError(Exit.CONFIG, f"this command writes to {ETC} and starts a service: {advice}")
        if not has_systemd():
            raise CommandError(Exit.UNAVAILABLE, "systemd does not run here: add --no-install")

    def node(self, bundle: Bundle | None = None) -> PlannedNode:
        """Parse `--node`. A short name is in the domain of the bundle's node; without one, `hostname` is of no use."""
        like = str(bundle.settings.get("smtp.hostname", "localhost")) if bundle else "example.org"
        parse = partial(parse_node, domain="example.org", is_behind_nat=self._arguments.nat)
        (node,) = parsed("node", parse, [self._arguments.node])
        if "." in self._arguments.node.partition("=")[0]:
            return node
        hostname = f"{node.id}.{domain_of(like)}" if "." in like else node.id
        return PlannedNode(node.id, hostname, node.public, node.private, node.is_behind_nat)

    def rewrite(self, bundle: Bundle, extra: Mapping[str, object] | None = None) -> NodeFolder:
        """Return the folder of `--node`, made of another node's bundle and the settings `extra`.

        If the machine has this node's file and the same secret, as after the loss of its data, that file is kept.
        If it has no settings of the service, it gets those of the bundle: a backup from before `config adopt` has some.
        """
        if service := [name for name in self.settings if SETTINGS[name].service]:
            raise CommandError(
                Exit.USAGE, f"--set {service[0]}: it belongs in the document; use `smtpraft config set` later"
            )
        node = self.node(bundle)
        settings, files = unpacked(bundle, self.folder)
        try:
            settings = moved(settings, node)
        except ValueError as error:
            raise CommandError(Exit.DATA, f"the settings cannot be used: {error}") from None
        new = self.prepare(node, settings | dict(extra or {}), files, root_alias=bundle.postmaster)
        with contextlib.suppress(UnusableFile):
            if new.file.exists() and bundle.secret in (b"", read_shared_secret(str(self.folder / "secret")).value):
                given = self.settings | dict(extra or {})
                kept = self.kept(new, given)
                if kept.has_service or not new.has_service:
                    return kept
                shared = {name: value for name, value in settings.items() if SETTINGS[name].service}
                kept = self.kept(new, given | shared)
                return replace(kept, files=kept.files | {path: files[path] for path in service_files(shared)})
        if "tls.cert_file" in settings.keys() - self.settings.keys():
            progress(
                f"Note: {new.config.tls.cert_file} will be a copy: it must name {node.hostname}, and is not renewed"
            )
        return new

    def prepare(
        self,
        node: PlannedNode,
        settings: Mapping[str, object],
        files: Mapping[Path, bytes],
        *,
        root_alias: str = "",
        comments: Mapping[str, str] | None = None,
    ) -> NodeFolder:
        """Return the folder of `node`. A secret or a token that neither `files` nor the machine has is generated."""
        file = self.folder / f"{node.id}.toml"
        settings = {**settings, **self._places(node), "cluster.found": False, **self.settings}
        try:
            settings = on_loopback({name: editing.plain(value) for name, value in settings.items()}, node)
        except ValueError as error:
            raise CommandError(Exit.CONFIG, str(error), "nothing was written") from None
        text = settings_text([f"# Node {node.id}. After a change, run `smtpraft reload`."], settings, comments or {})
        made = {name: new_secret() for name in SECRET_FILES}
        made |= {ALIASES_FILE: aliases_file(root_alias)} if root_alias else {}
        missing = {self.folder / name: data for name, data in made.items() if not os.path.lexists(self.folder / name)}
        return NodeFolder(node, file, text, config_of(text), {**missing, **files})

    def kept(self, new: NodeFolder, extra: Mapping[str, object]) -> NodeFolder:
        """Return `new` with the configuration file that the machine has, without its members and with `extra`."""
        text, _, problems = read_document(str(new.file))
        if problems:
            raise CommandError(Exit.CONFIG, *problems)
        text = editing.unset(editing.unset(editing.normalized(text), "cluster.peers"), "cluster.join")
        forced = {**extra, "cluster.found": False, "cluster.name": new.config.cluster.name}
        forced |= {"node.data_dir": place} if (place := _container_data_dir()) else {}
        for name, value in (self._places(new.node) | forced).items():
            if name in forced or self.installs or editing.written(text, name) is None:  # the unit sets the places
                text = editing.set_value(text, name, value)
        config = config_of(text)
        has, wanted = ((each.advertise or each.listen) for each in (config.cluster, new.config.cluster))
        if has.rpartition(":")[0] != wanted.rpartition(":")[0]:
            raise CommandError(Exit.CONFIG, f"{new.file} is for the address {has}: correct --node, or move it away")
        files = {path: data for path, data in new.files.items() if str(path) in text and not os.path.lexists(path)}
        return NodeFolder(new.node, new.file, text, config, files, is_kept=True)

    def _places(self, node: PlannedNode) -> dict[str, object]:
        data_dir = _container_data_dir() or (STATE / node.id if self.folder == Path(ETC) else self.folder / "data")
        secrets = {setting: str(self.folder / name) for name, setting in SECRET_FILES.items()}
        return {"node.id": node.id, "node.data_dir": str(data_dir), **secrets}

    def check(self, folder: NodeFolder) -> None:
        """Check that the machine has the node's addresses and ports, and that no file would be overwritten."""
        problems = [*install.address_problems(folder.config, _NOT_HERE)]
        with self.file_errors():
            problems += install.conflicts(folder.files)
            others = [path for path in self.folder.glob("*.toml") if not (folder.is_kept and path == folder.file)]
        problems += [f"{path} is the file of another node: move it away if that is gone for good" for path in others]
        if not folder.config.admin.socket or len(bytes(folder.socket)) > SOCKET_PATH_BYTES_MAX:
            problems.append(f"{folder.socket} cannot be the node's socket: give a short path, --set admin.socket=PATH")
        if self.installs:
            units.missing()  # refuses a program that the service could not run
        if not problems and not (install.is_active(folder.unit) if self.installs else _answers(_client(folder))):
            problems += install.port_problems(folder.config)
        if problems:
            raise CommandError(Exit.CONFIG, *problems, "nothing was changed")

    def try_stores(self, config: Config, *, must_work: bool) -> None:
        """Try the mail stores and relays of `config` from this machine, except those that need a login."""
        progress("Trying the mail stores and relays")
        routes = [
            RouteSettings(route.domain, "mx:", sender=route.sender) if route.user else route
            for route in config.delivery.routes
        ]
        config = structs.replace(config, delivery=structs.replace(config.delivery, routes=routes))
        logging.disable(logging.WARNING)  # the sessions would log what the findings say
        try:
            findings = asyncio.run(route_findings(config))
        finally:
            logging.disable(logging.NOTSET)
        failures = [finding.text for finding in findings if finding.level is CheckLevel.CRITICAL]
        if failures and must_work:
            raise CommandError(Exit.UNAVAILABLE, *failures, "correct that and run this command again, or add --force")
        for text in failures:
            progress(f"Warning: {text}")

    def write(self, folder: NodeFolder) -> None:
        """Write the node's files, each in one step, and the configuration last."""
        progress(f"{'Keeping' if folder.is_kept else 'Writing'} {folder.file}")
        for path, content in (*folder.files.items(), (folder.file, folder.text.encode())):
            self.write_file(path, content, is_public=path in (folder.file, self.folder / ALIASES_FILE))

    def write_file(self, path: Path, content: bytes, *, is_public: bool = False) -> None:
        """Create or replace one file of the folder, durably."""
        with self.file_errors():
            for directory, mode in ((self.folder, 0o755), (path.parent, 0o700)):
                if not directory.is_dir():
                    directory.mkdir(parents=True)
                    directory.chmod(mode)
                    sync_directory(directory.parent)
            replace_file(path, content, sync=True)
            if is_public:
                path.chmod(0o644)

    @contextlib.contextmanager
    def file_errors(self) -> Iterator[None]:
        """Turn an OSError into a CommandError."""
        try:
            yield
        except OSError as error:
            advice = "correct that"
            if isinstance(error, PermissionError):
                chown = f"on the host, give the mounted folders to the user {os.geteuid()}"
                advice = chown if manager().is_container else "name a folder of yours with --folder"
            text = f"{error.filename or self.folder}: {error.strerror or error}; {advice}, and run this command again"
            raise CommandError(Exit.FAILED, text) from None

    @contextlib.contextmanager
    def running(self, folder: NodeFolder, *, restarts: bool = True) -> Iterator[ApiClient]:
        """Start or restart the node, and yield a client of its socket once that answers.

        With `--no-install` the node is stopped afterwards; one that was running already is used as it is, as it also
        is without `restarts`.
        """
        client = _client(folder)
        with contextlib.ExitStack() as stack:
            if self.installs and (restarts or not _answers(client)):
                progress(f"Starting {folder.unit}")
                install.stop(folder.unit)
                install.enable(folder.unit, folder.file, {})
            elif not self.installs and not _answers(client):
                progress(f"Starting {folder.node.id} until this command ends")
                self._check_child = stack.enter_context(_child(folder.file))
            self.wait("the node to start", lambda: _answers(client))
            yield client

    def wait(self, what: str, is_done: Callable[[], bool]) -> None:
        """Wait for `what`, inside `running`."""
        started = reminded = time.monotonic()
        while not is_done():
            self._check_child()
            if (now := time.monotonic()) - started > WAIT_S:
                raise CommandError(Exit.TEMPFAIL, f"gave up waiting for {what}: see its log, and run this again")
            if now - reminded > _REMIND_S:
                reminded = now
                progress(f"Waiting for {what}")
            time.sleep(0.1)

    def print_result(self, folder: NodeFolder) -> None:
        """Say that the node runs, or how to start it."""
        if self.installs:
            print(f"{folder.node.id} runs, and starts at boot. Its log: journalctl -u {folder.unit}\n")
            return
        if (how := manager()).is_container:
            print(f"{folder.node.id} is set up. Start it: {how.start}. Its log: {how.log}\n")
            return
        file = printable(shlex.quote(str(folder.file)))
        print(f"{folder.node.id} is set up. Start it, and keep it running:\n\n    smtpraft serve {file}\n")
        if self.folder != Path(ETC):
            print(f"Other commands find it with --config {file}\n")

    def print_commands(self, folder: NodeFolder, commands: Sequence[str]) -> None:
        """Print what is left to do on the first machine of a cluster."""
        if self.folder != Path(ETC):
            commands = [f"export SMTPRAFT_CONFIG={shlex.quote(str(folder.file))}", *commands]
        commands = [re.sub(r"^smtpraft(?= )", manager().program, text) for text in commands]
        timer = ["systemctl enable --now smtpraft-backup.timer    # a backup every night"] if self.installs else []
        print("\nThen, on this machine:\n", *(f"    {printable(text)}" for text in (*commands, *timer)), sep="\n")


def _container_data_dir() -> str:
    """Return the data directory that the image sets, or "" outside it. It overrides the one in the node's file."""
    return os.environ.get(_DATA_DIR_VARIABLE, "") if manager().is_container else ""


def _client(folder: NodeFolder) -> ApiClient:
    return ApiClient([f"unix:{folder.socket}"], _REQUEST_S)


def _answers(client: ApiClient) -> bool:
    try:
        client.ask(client.endpoints[0], "GET", "/livez")
    except EndpointError:
        return False
    return True


@contextlib.contextmanager
def _child(file: Path) -> Iterator[Callable[[], None]]:
    """Run the node of `file`. Yield a function that raises CommandError if it has ended."""
    environ = {name: text for name, text in os.environ.items() if not (name.startswith("SMTPRAFT_") and "__" in name)}
    environ |= {_DATA_DIR_VARIABLE: place} if (place := _container_data_dir()) else {}
    environ |= search_path()
    command = [*command_of("smtpraft.setup.provision.child"), str(file)]
    with (
        tempfile.TemporaryFile() as log,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log, stderr=log, env=environ) as process,
    ):

        def check() -> None:
            if process.poll() is not None:
                log.seek(0)
                lines = [f"  {line}" for line in log.read().decode(errors="replace").splitlines()[-_LOG_LINES:]]
                advice = f"correct the cause, in {file} if it is a setting; then run this command again"
                raise CommandError(Exit.FAILED, "the node has stopped:", *lines, advice)

        try:
            yield check
        finally:
            process.terminate()
            process.wait()  # after Ctrl-C, `Popen` would not
