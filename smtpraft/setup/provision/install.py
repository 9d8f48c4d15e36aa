"""`smtpraft setup --install FOLDER`: makes this machine the node of a folder, under systemd.

It checks first, and changes nothing if the folder is another machine's, a port is taken, or a file in /etc/smtpraft
has other content. A second run with the same folder is harmless. So FOLDER may be /etc/smtpraft, to renew the units.
"""

import errno
import os
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from smtpraft.client.exits import CommandError, Exit
from smtpraft.client.local_node import ALIASES_FILE, ETC
from smtpraft.config import Config, ConfigError, parse_listener
from smtpraft.delivery.internet.reserved import ip_address_in
from smtpraft.delivery.smtp.source import is_local
from smtpraft.runtime.addresses import Address, parse_address
from smtpraft.runtime.files import replace_file
from smtpraft.runtime.service_manager import has_systemd, manager
from smtpraft.settings.loading import load
from smtpraft.setup.provision import units
from smtpraft.setup.provision.folders import create_all
from smtpraft.setup.provision.keys import SECRET_FILES, share_key_folder, share_with_unit
from smtpraft.setup.provision.plan import KEYS

_OTHER_MACHINE: Final = (
    "install this folder on the machine that has it. If a gateway (NAT) has the public addresses, make new folders "
    "with --nat"
)
_JOURNAL_LINES: Final = 10
_LOOSE_KEYS: Final = "dkim-*.pem"  # beside the configuration, which may name them: `dkim new` leaves a link there


def install(folder: Path) -> Config:
    """Install the node of `folder`, enable it and start it; return its configuration.

    Raises:
        CommandError: the node cannot be installed here, or did not start.
    """
    if manager().is_container:
        raise CommandError(Exit.UNAVAILABLE, "--install is not for containers: see `smtpraft help manual containers`")
    if os.geteuid() != 0:
        raise CommandError(Exit.CONFIG, "--install writes to /etc and starts a service: run it as root")
    file, files = _read_folder(folder)
    try:
        config = load(str(file), {}).config
    except ConfigError as error:
        raise CommandError(Exit.CONFIG, *error.problems) from None
    if not has_systemd():
        raise CommandError(
            Exit.UNAVAILABLE,
            f"systemd does not run here: copy the content of {folder} to {ETC}, and run `smtpraft serve --config "
            f"{ETC}/{file.name}`",
        )
    unit = f"smtpraft@{file.stem}"
    problems = [*address_problems(config, _OTHER_MACHINE), *conflicts(files)]
    if not problems and not is_active(unit):
        problems += port_problems(config)
    if problems:
        raise CommandError(Exit.CONFIG, *problems, "nothing was changed")
    enable(unit, Path(ETC, file.name), files)
    return config


def is_active(unit: str) -> bool:
    """True if the node's unit, or its socket, has the node's ports."""
    return _run("systemctl", "is-active", unit, f"{unit}.socket", check=False).returncode == 0


def enable(unit: str, file: Path, files: dict[Path, bytes]) -> None:
    """Create `files`, the user and the units, then enable and start the unit that reads `file`. Raises CommandError."""
    files = files | units.missing()
    _run("sh", str(units.CREATE_USER))
    _copy(files)
    try:
        for path, content in units.renewed().items():
            replace_file(path, content, sync=True)
            path.chmod(0o644)
    except OSError as error:
        raise CommandError(Exit.FAILED, f"{error.filename}: {error.strerror}; correct that, and try again") from None
    _run("systemctl", "daemon-reload")
    _run("systemctl", "enable", unit)
    _start(unit, file)


def stop(unit: str) -> None:
    """Stop the unit if it runs."""
    _run("systemctl", "stop", unit, check=False)


def _read_folder(folder: Path) -> tuple[Path, dict[Path, bytes]]:
    """Return the configuration file in `folder`, and the content of the node's files by their installed paths."""
    if not folder.is_dir():
        raise CommandError(Exit.CONFIG, f"{folder} is not a folder: name one that `smtpraft setup` has written")
    found = sorted(folder.glob("*.toml"))
    if len(found) != 1:
        inner = sorted(str(path.parent) for path in folder.glob("*/*.toml"))
        advice = f"name one of {', '.join(inner)}" if inner else "it must have exactly one .toml file"
        raise CommandError(Exit.CONFIG, f"{folder} is not the folder of one node: {advice}")
    paths = [found[0], *(folder / name for name in SECRET_FILES), *sorted((folder / KEYS).rglob("*"))]
    paths += [path for path in (*folder.glob(_LOOSE_KEYS), folder / ALIASES_FILE) if path.is_file()]
    try:
        return found[0], {Path(ETC, path.relative_to(folder)): path.read_bytes() for path in paths if not path.is_dir()}
    except OSError as error:
        raise CommandError(Exit.CONFIG, f"{error.filename}: {error.strerror}; copy the whole folder again") from None


def address_problems(config: Config, advice: str) -> Iterator[str]:
    """Yield an error if this machine lacks an address that the node needs."""
    for host in (parse_address(config.cluster.listen).host, *config.delivery.source_address):
        address = ip_address_in(host)
        if address is not None and not address.is_unspecified and not is_local(host):
            yield f"this machine does not have {host}, an address of {config.node.id}: {advice}"
            return


def conflicts(files: dict[Path, bytes]) -> Iterator[str]:
    """Yield an error for each of `files` that would replace another."""
    for path, content in files.items():
        if os.path.lexists(path) and not (path.is_file() and path.read_bytes() == content):
            yield f"{path} exists with other content: move it away if no node uses it"


def port_problems(config: Config) -> Iterator[str]:
    """Yield an error for each port on which another program listens."""
    listeners = [
        parse_listener(text).address for text in (*config.smtp.listen, *config.send.listen, config.admin.listen)
    ]
    for port in dict.fromkeys(each.port for each in (*listeners, parse_address(config.cluster.listen)) if _taken(each)):
        example = ", as in `systemctl disable --now postfix` or `exim4`" if port == 25 else ""
        yield f"port {port} is in use; `ss -ltnp sport = :{port}` names the program. Stop it{example}"


def _taken(address: Address) -> bool:
    try:
        family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
        socket.create_server((address.host, address.port), family=family).close()
    except OSError as error:
        return error.errno == errno.EADDRINUSE  # the node reports any other error when it starts
    return False


def _copy(files: dict[Path, bytes]) -> None:
    """Create the files that are missing. Keys go to the unit's group, secrets stay root's, and the rest is public."""
    new = {path: content for path, content in files.items() if not path.exists()}
    folders = {path.parent for path in new if not path.parent.exists()}
    create_all(new)
    for path in (*folders, *new):
        if path.match(_LOOSE_KEYS):
            share_with_unit(path)
        elif not path.is_relative_to(Path(ETC, KEYS)) and path.name not in SECRET_FILES:
            path.chmod(0o755 if path in folders else 0o644)
    share_key_folder()


def _start(unit: str, file: Path) -> None:
    since = f"--since=@{int(time.time())}"
    if _run("systemctl", "start", unit, check=False).returncode == 0:
        return
    _run("journalctl", "--sync", check=False)
    journal = _run("journalctl", "-q", "-o", "cat", "-n", str(_JOURNAL_LINES), since, "-u", unit, check=False)
    raise CommandError(
        Exit.FAILED,
        f"{unit} is installed, but did not start:",
        *(f"  {line}" for line in journal.stdout.splitlines()),
        f"correct the cause, in {file} if it is a setting; then run `systemctl restart {unit}`",
    )


def _run(*command: str, check: bool = True) -> subprocess.CompletedProcess[str]:
    path = os.pathsep.join([os.environ.get("PATH", os.defpath), "/usr/sbin", "/sbin"])  # `su` leaves these two out
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, errors="replace", env=os.environ | {"PATH": path}, check=False
        )
    except OSError as error:
        raise CommandError(Exit.UNAVAILABLE, f"{command[0]}: {error.strerror}") from None
    if check and done.returncode != 0:
        raise CommandError(Exit.FAILED, f"`{' '.join(command)}` failed:", *done.stderr.splitlines())
    return done
