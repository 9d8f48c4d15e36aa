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
    directory = Path(arguments.directory)
    made: dict[str, bool] = {}
    try:
        directory.mkdir(mode=0o755, parents=True, exist_ok=True)
        for name in FILES:
            made[name] = _make(directory / name)
    except OSError as error:
        advice = "; name a directory of yours: smtpraft setup DIR" if isinstance(error, PermissionError) else ""
        raise CommandError(Exit.CONFIG, f"{error.filename}: {error.strerror}{advice}") from None
    if arguments.write_out == "json":
        print_json({FILES[name]: {"file": str(directory / name), "made": new} for name, new in made.items()})
        return Exit.OK
    for name, new in made.items():
        print(f"{FILES[name]} = {shown(str(directory / name))}  # {'made' if new else 'was there, and is as it was'}")
    print("Every node of the cluster needs the same two files. smtpraft@.service names them; elsewhere set them so.")
    return Exit.OK


def _make(path: Path) -> bool:
    """Create a file with 32 random bytes in hexadecimal; return False if it already exists."""
    try:
        file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    except FileExistsError:
        return False
    try:
        os.write(file, secrets.token_hex(32).encode() + b"\n")
        os.fsync(file)
    finally:
        os.close(file)
    return True
