"""`smtpraft setup [DIR]`: creates the cluster secret and the admin token where `smtpraft@.service` reads them."""

from __future__ import annotations

import os
import secrets
from argparse import Namespace
from pathlib import Path
from typing import Final

from smtpraft.client.exits import CommandError, Exit
from smtpraft.client.output import print_json
from smtpraft.node.values import shown

FILES: Final = {"secret": "cluster.secret_file", "admin-token": "admin.token_file"}


def setup(arguments: Namespace) -> int:
    """Create the missing files, readable only by this user. Existing files are not changed."""
    directory = Path(arguments.directory or "/etc/smtpraft")
    made: dict[str, bool] = {}
    try:
        directory.mkdir(mode=0o755, parents=True, exist_ok=True)
        for name in FILES:
            made[name] = _make(directory / name)
    except OSError as error:
        advice = "; name a directory of yours: smtpraft setup DIR" if isinstance(error, PermissionError) else ""
        raise CommandError(Exit.CONFIG, f"{error.filename or directory}: {error.strerror}{advice}") from None
    if arguments.write_out == "json":
        print_json({FILES[name]: {"file": str(directory / name), "made": new} for name, new in made.items()})
        return Exit.OK
    for name, new in made.items():
        print(f"{FILES[name]} = {shown(str(directory / name))}  # {'created' if new else 'already exists, unchanged'}")
    print("Every node of the cluster needs the same two files. smtpraft@.service sets both; otherwise add these lines.")
    return Exit.OK


def _make(path: Path) -> bool:
    """Create a file with 32 random bytes in hexadecimal; return False if it already exists."""
    try:
        write_private(path, secrets.token_hex(32).encode() + b"\n")
    except FileExistsError:
        return False
    return True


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
