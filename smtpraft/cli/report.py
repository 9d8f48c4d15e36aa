"""`smtpraft report`: collects the status of every endpoint and of this machine in one archive for a bug report.

    report-TIME/endpoint-N/status.json, overview.json, members.json, metrics.txt, readyz.txt, events.txt, error.txt
    report-TIME/machine.json

The archive holds no mail, sender or recipient address, token or key: the queried routes return none of these. The last
reply of a destination is left out, because a remote server wrote it.
"""

from __future__ import annotations

import io
import json
import os
import platform
import sys
import tarfile
import time
from argparse import Namespace
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final

from smtpraft._version import __version__
from smtpraft.client.api import ApiClient, EndpointError
from smtpraft.client.exits import CommandError, Exit
from smtpraft.client.output import print_json
from smtpraft.node import compiled_parts

_ROUTES: Final = {
    "status.json": "/v1/status",
    "overview.json": "/v1/overview",
    "members.json": "/v1/members?linearizable=0",
    "metrics.txt": "/metrics",
    "readyz.txt": "/readyz?verbose",
}
EVENTS_S: Final = 1.5


def report(client: ApiClient, arguments: Namespace) -> int:
    """Write the archive. If no endpoint answers, it still describes this machine, and the result is UNAVAILABLE."""
    client.check_files()
    stamp = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    path = Path(arguments.file or f"smtpraft-report-{stamp}.tar.gz")
    answered = 0
    try:
        with path.open("xb") as file, tarfile.open(fileobj=file, mode="w:gz") as archive:
            os.fchmod(file.fileno(), 0o600)
            _add(archive, f"report-{stamp}/machine.json", json.dumps(_machine(), indent=1))
            for number, endpoint in enumerate(client.endpoints, start=1):
                folder = f"report-{stamp}/endpoint-{number}"
                for name, text in _facts(client, endpoint):
                    _add(archive, f"{folder}/{name}", text)
                    answered += name == "status.json"
    except FileExistsError:
        raise CommandError(Exit.FAILED, f"{path} already exists; name another file") from None
    except OSError as error:
        raise CommandError(Exit.FAILED, f"{path}: cannot be written: {error.strerror}") from None
    if arguments.write_out == "json":
        print_json({"file": str(path), "endpoints": len(client.endpoints), "answered": answered})
    else:
        print(f"{path}: {answered} of {len(client.endpoints)} endpoints answered")
    if not answered:
        print("smtpraft: no endpoint answered; the archive describes only this machine", file=sys.stderr)
        return Exit.UNAVAILABLE
    return Exit.OK


def _facts(client: ApiClient, endpoint: str) -> Iterator[tuple[str, str]]:
    for name, path in _ROUTES.items():
        try:
            answer = client.ask(endpoint, "GET", path)
        except EndpointError as error:
            yield "error.txt", f"{error}\n"
            return
        text = answer.body.decode("utf-8", "replace")
        if name == "overview.json" and answer.status == 200:
            view = answer.json()
            for row in view["destinations"] if isinstance(view["destinations"], list) else ():
                if isinstance(row, dict) and row.get("down"):
                    row["down"] = "(left out)"
            text = json.dumps(view, indent=1)
        if answer.status == 200 or name == "readyz.txt":
            yield name, text
        else:
            yield f"{name}.error", f"HTTP {answer.status}: {answer.error()}\n"
    single = replace(client, endpoints=[endpoint], timeout_s=EVENTS_S)
    lines = []
    try:
        for event_name, event in single.stream("/v1/events?topics=cluster&after=0"):
            if event_name == "cluster":
                lines.append(json.dumps(event))
    except CommandError:
        pass  # no further event arrived within EVENTS_S
    yield "events.txt", "".join(f"{line}\n" for line in lines)


def _machine() -> dict[str, object]:
    facts: dict[str, object] = {
        "smtpraft": __version__,
        "compiled": compiled_parts.complete(compiled_parts.parts()),
        "compiled_parts": compiled_parts.parts(),
        "python": platform.python_version(),
        "platform": platform.platform(),
        "cpus": os.cpu_count(),
        "time": time.time(),
    }
    for name in ("loadavg", "meminfo", "pressure/io", "pressure/cpu"):
        try:
            facts[name] = Path("/proc", name).read_text()
        except OSError:
            continue
    return facts


def _add(archive: tarfile.TarFile, name: str, text: str) -> None:
    content = text.encode()
    entry = tarfile.TarInfo(name)
    entry.size, entry.mtime, entry.mode = len(content), int(time.time()), 0o600
    archive.addfile(entry, io.BytesIO(content))
