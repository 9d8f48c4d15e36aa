"""`smtpraft backup`: writes the replicated state and this node's bundle to one file, or to a pipe."""

from __future__ import annotations

import base64
import contextlib
import os
import re
import sys
import time
from argparse import Namespace
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO, Final

from smtpraft.cli.backups.format import encode_head, read_head
from smtpraft.cli.backups.snapshot import MAKE_S, facts, new_file, snapshot_path
from smtpraft.cli.secrets.requests import on_socket
from smtpraft.client.api import ApiClient
from smtpraft.client.exits import CommandError, Exit
from smtpraft.client.output import print_json, printable
from smtpraft.cluster.snapshot.backup import BadSnapshotFile, SnapshotCheck, read_state
from smtpraft.cluster.snapshot.format import SnapshotInfo

_NAME: Final = "smtpraft-%Y%m%dT%H%M%SZ.backup"
_NAMES: Final = re.compile(r"smtpraft-\d{8}T\d{6}Z\.backup(?P<part>\.\w+\.part)?")
_PROGRESS_S: Final = 2.0


def backup(client: ApiClient, arguments: Namespace) -> int:
    """Write a backup. A file appears only once it is complete, synced and verified."""
    target = _target(arguments)
    client = replace(client, endpoints=on_socket(client).endpoints[:1], timeout_s=max(client.timeout_s, MAKE_S))
    try:
        if target is None:
            info, size_bytes = _download(client, sys.stdout.buffer, is_stale=arguments.stale, force=arguments.force)
            sys.stdout.buffer.flush()
        else:
            with new_file(target, _verify) as file:
                info, size_bytes = _download(client, file, is_stale=arguments.stale, force=arguments.force)
            if arguments.keep:
                _prune(target, arguments.keep)
    except BadSnapshotFile as error:
        raise CommandError(Exit.UNAVAILABLE, f"the backup is corrupt: {error}") from None
    except OSError as error:
        raise CommandError(Exit.FAILED, f"{target or 'stdout'}: {error.strerror or error}") from None
    if not arguments.stale:
        _record(client, size_bytes)
    if arguments.write_out == "json":
        print_json(facts(str(target), info) | {"file_bytes": size_bytes})
    else:
        print(
            f"Wrote and verified {printable(str(target or 'the backup'))}: {size_bytes / 1e6:.1f} MB.\n"
            "It holds the cluster's secret, its keys and the waiting mail: keep it safe, on another machine.",
            file=sys.stdout if target else sys.stderr,
        )
    return Exit.OK


def _target(arguments: Namespace) -> Path | None:
    """Return the file to create, or None for stdout."""
    if arguments.file != "-" and os.path.isdir(arguments.file):
        return Path(arguments.file, time.strftime(_NAME, time.gmtime()))
    if arguments.keep or arguments.file.endswith("/"):
        raise CommandError(Exit.USAGE, f"{arguments.file} is not a directory: name one that exists")
    if arguments.file != "-":
        return Path(arguments.file)
    if sys.stdout is None or sys.stdout.isatty() or arguments.write_out == "json":
        raise CommandError(Exit.USAGE, "`-` writes the backup itself to stdout: pipe it to a program, without -w json")
    return None


class Meter:
    """Passes bytes to each of `writers`, and prints their number now and then."""

    def __init__(self, *writers: Callable[[bytes], object]) -> None:
        self.size_bytes = 0
        self._writers = writers
        self._printed_at = time.monotonic()

    def write(self, block: bytes) -> None:
        """Pass `block` on."""
        for write in self._writers:
            write(block)
        self.size_bytes += len(block)
        if time.monotonic() - self._printed_at > _PROGRESS_S:
            self._printed_at = time.monotonic()
            print(f"  {self.size_bytes / 1e6:.0f} MB", file=sys.stderr)


def _download(client: ApiClient, file: BinaryIO, *, is_stale: bool, force: bool) -> tuple[SnapshotInfo, int]:
    """Write the backup to `file`; return the snapshot's description and the number of bytes."""
    print("Copying the cluster's state", file=sys.stderr)
    bundle, check = _bundle(client, is_stale=is_stale), SnapshotCheck("the snapshot")
    head_bytes = file.write(encode_head(bundle))
    meter = Meter(check.write, file.write)
    client.fetch(snapshot_path(force=force), meter)
    if _bundle(client, is_stale=True) != bundle:  # after a `config detach`, neither part would have the settings
        raise CommandError(Exit.TEMPFAIL, "the node's settings changed during the backup: run it again")
    return check.finish(), head_bytes + meter.size_bytes


def _bundle(client: ApiClient, *, is_stale: bool) -> bytes:
    answer = client.request("GET", f"/v1/backup/bundle?linearizable={int(not is_stale)}", next_on=())
    if answer.status == 503 and not is_stale:
        advice = "this node may lack recent mail: back up on another, or add --stale to save what it has"
        raise CommandError(Exit.TEMPFAIL, answer.error(), advice)
    if answer.status == 409:
        raise CommandError(Exit.FAILED, answer.error(), "no backup was written")
    if answer.status != 200:
        raise answer.failure()
    return base64.b64decode(str(answer.json()["bundle"]))


def _verify(path: str) -> None:
    with open(path, "rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)  # read the disk, not the cache
        read_state(file, path, read_head(file, path)[1])


def _prune(newest: Path, keep: int) -> None:
    """Delete old backups beside `newest`, and what killed runs have left. Only names that we give are touched."""
    older = []
    for path in sorted(newest.parent.iterdir(), reverse=True):
        if not (found := _NAMES.fullmatch(path.name)) or path == newest:
            continue
        if not found["part"]:
            older.append(path)
            continue
        with contextlib.suppress(FileNotFoundError):
            if time.time() - path.stat().st_mtime > 2 * MAKE_S:
                path.unlink()
    for path in older[keep - 1 :]:
        path.unlink(missing_ok=True)


def _record(client: ApiClient, size_bytes: int) -> None:
    try:
        answer = client.request("POST", "/v1/backup/record", {"size_bytes": size_bytes})
        problem = "" if answer.status == 200 else answer.error()
    except CommandError as error:
        problem = str(error)
    if problem:
        print(f"smtpraft: the backup is good, but `status` will not show it: {printable(problem)}", file=sys.stderr)
