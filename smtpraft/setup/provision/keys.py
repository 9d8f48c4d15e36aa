"""Generates secrets and keys, and writes them to files that only their readers can open."""

import grp
import os
import secrets
import stat
from pathlib import Path
from typing import Final

from smtpraft.client.exits import CommandError, Exit
from smtpraft.client.local_node import ETC
from smtpraft.protocols.dkim.keys import generate, load, record_of
from smtpraft.setup.provision.plan import KEYS

KEY_GROUP: Final = "smtpraft-keys"
"""The group through which a node under `smtpraft@.service` reads key files (`smtpraft@.service.d/keys.conf`)."""
SECRET_FILES: Final = {"secret": "cluster.secret_file", "admin-token": "admin.token_file"}
"""The files that systemd passes to a node, and their settings."""


def new_secret() -> bytes:
    """Return the content of a file with a cluster secret or a token: 32 random bytes in hexadecimal."""
    return secrets.token_hex(32).encode() + b"\n"


def new_dkim_key(*, ed25519: bool = False) -> tuple[bytes, str]:
    """Return a new private key in PEM, and the text of its DNS record."""
    try:
        pem = generate(ed25519)
    except ModuleNotFoundError as error:
        raise CommandError(Exit.UNAVAILABLE, f"{error}: pip install cryptography") from None
    return pem, record_of(load(pem))


def write_private(path: Path, content: bytes) -> None:
    """Create a file that only this user can read, and sync it. A failed write leaves no file behind.

    Raises:
        OSError: the file exists already, or cannot be written.
    """
    file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        with open(file, "wb") as out:
            out.write(content)
            out.flush()
            os.fsync(out.fileno())
    except BaseException:
        path.unlink()
        raise


def share_with_unit(path: Path) -> bool:
    """Let `KEY_GROUP` read a file or a directory. Return False if there is no such group, or this user may not."""
    try:
        os.chown(path, -1, grp.getgrnam(KEY_GROUP).gr_gid)
    except KeyError, OSError:
        return False
    path.chmod(stat.S_IMODE(path.stat().st_mode) & ~stat.S_IRWXG | (0o050 if path.is_dir() else 0o040))
    return True


def share_key_folder() -> None:
    """Let `KEY_GROUP` read /etc/smtpraft/keys, as the unit does before a start and before `systemctl reload`."""
    if share_with_unit(Path(ETC, KEYS)):
        for path in Path(ETC, KEYS).rglob("*"):
            if not path.is_symlink():
                share_with_unit(path)
