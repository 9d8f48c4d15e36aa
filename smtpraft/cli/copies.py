"""`smtpraft copies export`: writes one node's mailbox copies to a file, or to a pipe."""

from __future__ import annotations

import json
import os
import sys
import tarfile
import time
from argparse import Namespace
from dataclasses import replace
from pathlib import Path
from typing import Any, BinaryIO, Final

from smtpraft.admin.client.api import ApiClient
from smtpraft.admin.client.exits import CommandError, Exit
from smtpraft.admin.client.output import print_json, printable
from smtpraft.cli.backups.backup import Meter
from smtpraft.cli.backups.snapshot import new_file
from smtpraft.cli.secrets.requests import on_socket

_EDGE_BYTES: Final = 128 * 1024  # holds an archive's first member, or its last
_READ_S: Final = 60.0  # for each block
_STOPPED: Final = "if the node is stopped, start it: the export needs no other node"


def export(client: ApiClient, arguments: Namespace) -> int:
    """Write the archive, and say what it has. A file appears only once it is complete and synced."""
    target = _target(arguments)
    try:
        sockets = on_socket(client).endpoints[:1]
    except CommandError as error:
        raise CommandError(error.status, *error.lines, _STOPPED) from None
    client = replace(client, endpoints=sockets, timeout_s=max(client.timeout_s, _READ_S))
    try:
        if target is None:
            facts = _download(client, sys.stdout.buffer)
            sys.stdout.buffer.flush()
        else:
            with new_file(target, lambda _: None) as file:
                facts = _download(client, file)
    except OSError as error:
        raise CommandError(Exit.FAILED, f"{target or 'stdout'}: {error.strerror or error}") from None
    if arguments.write_out == "json":
        print_json({"file": str(target)} | facts)
    else:
        _print_result(facts, target)
    return Exit.OK


def _target(arguments: Namespace) -> Path | None:
    """Return the file to create, or None for stdout."""
    if arguments.file == "-":
        if sys.stdout is None or sys.stdout.isatty() or arguments.write_out == "json":
            raise CommandError(Exit.USAGE, "`-` writes the archive itself to stdout: redirect it, without -w json")
        return None
    if os.path.isdir(arguments.file):
        raise CommandError(Exit.USAGE, f"{arguments.file} is a directory: name a new file, such as mx1.tar")
    if os.path.lexists(arguments.file):
        advice = "name a new file. An earlier export may have copies that have expired since"
        raise CommandError(Exit.FAILED, f"{arguments.file} exists already: {advice}")
    return Path(arguments.file)


class _ArchiveEdges:
    """Keeps the beginning and the end of an archive that passes by."""

    def __init__(self) -> None:
        self._first = b""
        self._last = b""

    def write(self, block: bytes) -> None:
        self._first += block[: _EDGE_BYTES - len(self._first)]
        self._last = (self._last + block)[-_EDGE_BYTES:]

    def facts(self) -> dict[str, Any]:
        """Return the fields of `node.json` and `end.json`: see `delivery/copies/archive.py`."""
        start = self._last.rfind(b"end.json\0")
        if start < 0:
            raise CommandError(Exit.UNAVAILABLE, "the archive is cut short: see the node's log, and export again")
        return _json_member(self._first) | _json_member(self._last[start:])


def _json_member(data: bytes) -> dict[str, Any]:
    """Return the line of JSON in the tar member with which `data` begins."""
    member: dict[str, Any] = json.loads(data[tarfile.BLOCKSIZE :].partition(b"\n")[0])
    return member


def _download(client: ApiClient, file: BinaryIO) -> dict[str, Any]:
    edges = _ArchiveEdges()
    meter = Meter(edges.write, file.write)
    try:
        client.fetch("/v1/copies/export", meter, statuses={404: Exit.FAILED, 409: Exit.FAILED})
    except CommandError as error:
        advice = [_STOPPED] if error.status is Exit.UNAVAILABLE else []
        raise CommandError(error.status, *error.lines, *advice) from None
    return edges.facts() | {"file_bytes": meter.size_bytes}


def _print_result(facts: dict[str, Any], target: Path | None) -> None:
    node = facts["node"]
    count = "1 copy" if facts["copies"] == 1 else f"{facts['copies']} copies"
    lines = [f"Wrote {count} from {node} to {target or 'stdout'}: {facts['file_bytes'] / 1e6:.1f} MB."]
    if facts["oldest_ms"]:
        lines.append(f"The oldest is of {_shown(facts['oldest_ms'])}. The archive holds people's mail: keep it safe.")
    if others := [member for member in facts["members"] if member != node]:
        lines.append(f"Each node has only the mail that it has delivered. Export also on: {', '.join(others)}.")
    lines.append("To bring the mail back: smtpraft help manual mail-store")
    for line in lines:
        print(printable(line), file=sys.stdout if target else sys.stderr)
    warnings = [f"left out, because it cannot be read: {problem}" for problem in facts["problems"]]
    if more := facts["damaged"] - len(facts["problems"]):
        warnings.append(f"{more} more cannot be read")
    if not facts["is_on"]:
        warnings.append(f"copies are turned off on {node}, so its newest deliveries have none")
    if facts["missed"]:
        last = _shown(facts["last_missed_ms"])
        warnings.append(f"{node} wrote no copy of {facts['missed']} of its deliveries, last at {last}")
    for warning in warnings:
        print(printable(f"Warning: {warning}"), file=sys.stderr)


def _shown(time_ms: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(time_ms / 1000))
