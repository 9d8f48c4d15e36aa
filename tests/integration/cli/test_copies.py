"""`smtpraft copies export` against a whole node in this process. `delivery/test_store_drill.py` restores the mail."""

import asyncio
import contextlib
import errno
import io
import json
import os
import socket
import stat
import tarfile
import tempfile
import threading
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

import aiohttp
import pytest
from msgspec.structs import replace

from smtpraft.client.exits import Exit
from smtpraft.cluster.base.level import LEVEL
from smtpraft.config import DeliverySettings
from smtpraft.delivery.copies import files
from smtpraft.delivery.copies.archive import ArchiveHead, archive_blocks
from smtpraft.node import copies_export
from smtpraft.node.daemon import Daemon
from smtpraft.spool.types import MessageId
from tests.rig.cluster.commands import smtpraft, typed
from tests.rig.cluster.daemon import ask, daemon, endpoint
from tests.rig.waiting import LIMIT_S, until

QUEUE_ID: Final = MessageId("000000001000")
HOSTILE: Final = '"../../\x1b[2J"@example.org'
TEXT: Final = b"Received: by mx1\r\nSubject: hello\r\n\r\nHello\r\n"
LONG_TEXT: Final = TEXT + b"0123456789\r\n" * 300_000
FAR_MS: Final = 1 << 60

pytestmark = pytest.mark.nodes


@dataclass
class Exporter:
    node: Daemon
    session: aiohttp.ClientSession
    data: Path
    capsys: pytest.CaptureFixture[str]

    @property
    def at_socket(self) -> tuple[str, str]:
        return "--endpoints", f"unix:{self.data}/admin.sock"

    async def export(self, file: Path, *options: str, status: int = 0) -> str:
        found, output, errors = await typed(self.capsys, "copies", "export", str(file), *(options or self.at_socket))
        assert found == status, output + errors
        return output + errors


def write_copies(data: Path, first_ms: int, *texts: bytes) -> Path:
    delivery = files.delivery_record(files.StoreDelivery(QUEUE_ID, HOSTILE, [HOSTILE], 1_700_000_000_000))
    path = data / files.FOLDER / str(files.CopyFileName(FAR_MS, first_ms))
    path.parent.mkdir(exist_ok=True)
    records = [b"".join([*files.text_record(QUEUE_ID, [text]), delivery]) for text in texts]
    path.write_bytes(files.BEGINNING + b"".join(records))
    return path


def members_of(archive: bytes) -> dict[str, bytes]:
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        return {member.name: file.read() for member in tar if (file := tar.extractfile(member))}


def turn_off(exporter: Exporter, monkeypatch: pytest.MonkeyPatch) -> None:
    config = replace(exporter.node.config, delivery=DeliverySettings(mailbox_copies_s=0))
    monkeypatch.setattr(exporter.node, "config", config)


@pytest.fixture
async def exporter(capsys: pytest.CaptureFixture[str]) -> AsyncIterator[Exporter]:
    with tempfile.TemporaryDirectory() as directory:  # short, for the socket
        async with daemon(Path(directory)) as (node, session):
            await until(lambda: node.node.level == LEVEL)
            yield Exporter(node, session, Path(directory), capsys)


async def test_an_export_is_private_and_recorded_and_names_what_it_lacks(
    exporter: Exporter, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    damaged = write_copies(exporter.data, 1, TEXT.replace(b"Hello", b"Fault"), TEXT)
    damaged.write_bytes(damaged.read_bytes().replace(b"Fault", b"fault"))
    write_copies(exporter.data, 2, LONG_TEXT)
    turn_off(exporter, monkeypatch)
    said = await exporter.export(file := tmp_path / "mx1.tar", status=Exit.FAILED)
    assert "Wrote 2 copies from " in said
    assert f"Warning: left out, because it cannot be read: {damaged.name}: the text of {QUEUE_ID} is damaged" in said
    assert "Warning: copies are turned off" in said
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    members = members_of(file.read_bytes())
    copies = [f"copies/000000{number}.{kind}" for number in (2, 3) for kind in ("eml", "json")]
    assert list(members) == ["node.json", *copies, "end.json"]
    assert (members[copies[0]], members[copies[2]]) == (TEXT, LONG_TEXT)
    assert json.loads(members[copies[1]])["recipients"] == [HOSTILE]
    _, changes = await ask(exporter.session, "/v1/changes")
    assert [each["text"] for each in changes["events"]] == ["Copies of the mail for the mailboxes exported"]
    assert "exists already" in await exporter.export(file, status=Exit.FAILED)

    piped = await smtpraft("copies", "export", "-", *exporter.at_socket)
    assert list(members_of(piped.stdout.encode())) == list(members)
    assert "Wrote 2 copies from " in piped.stderr


async def test_each_refusal_says_why_and_leaves_no_file(
    exporter: Exporter, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "mx1.tar"
    turn_off(exporter, monkeypatch)
    assert "config set delivery.mailbox_copies_s 3d" in await exporter.export(file, status=Exit.FAILED)
    (exporter.data / files.FOLDER).touch()
    assert "cannot read the copies" in await exporter.export(file, status=Exit.FAILED)
    assert "Unix socket" in await exporter.export(file, "--endpoints", endpoint(exporter.node), status=Exit.CONFIG)
    assert (await ask(exporter.session, "/v1/copies/export"))[0] == 403
    stopped = ("--endpoints", f"unix:{tmp_path}/admin.sock")
    assert "needs no other node" in await exporter.export(file, *stopped, status=Exit.UNAVAILABLE)
    assert os.listdir(tmp_path) == []

    (exporter.data / files.FOLDER).unlink()
    config = exporter.node.config
    monkeypatch.setattr(exporter.node, "config", replace(config, delivery=DeliverySettings(mailbox_copies_s=3600)))
    assert "Wrote 0 copies" in await exporter.export(file)


async def test_an_export_to_the_nodes_disk_stops_before_it_costs_a_copy(
    exporter: Exporter, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_copies(exporter.data, 1, LONG_TEXT)
    monkeypatch.setattr(os, "fstatvfs", lambda fd: SimpleNamespace(f_bavail=1 << 20, f_frsize=1))
    file = exporter.data / "mx1.tar"
    assert "Export to another disk" in await exporter.export(file, status=Exit.FAILED)
    assert not file.exists()


async def test_a_disk_that_hangs_stops_only_the_export_and_a_cut_export_leaves_no_file(
    exporter: Exporter, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_copies(exporter.data, 1, LONG_TEXT)
    hangs, goes_on = threading.Event(), threading.Event()

    def read_files(*arguments: Any) -> Iterator[files.MailboxCopy | files.CopyDamage]:
        yield from files.read_files(*arguments)
        hangs.set()
        assert goes_on.wait(LIMIT_S)

    monkeypatch.setattr(copies_export, "read_files", read_files)
    export = asyncio.create_task(exporter.export(tmp_path / "mx1.tar", status=Exit.UNAVAILABLE))
    try:
        await until(hangs.is_set)
        assert (await ask(exporter.session, "/v1/status"))[0] == 200
        (request,) = exporter.node.admin._open.values()
        assert request.transport is not None
        request.transport.abort()
        assert "connection lost" in await export
    finally:
        goes_on.set()
    assert os.listdir(tmp_path) == []


async def test_a_client_that_leaves_frees_the_file_and_logs_no_error(
    exporter: Exporter, caplog: pytest.LogCaptureFixture
) -> None:
    path = write_copies(exporter.data, 1, *[LONG_TEXT] * 5)

    def is_open() -> bool:
        with contextlib.suppress(FileNotFoundError):
            return any(os.path.realpath(link) == str(path) for link in Path("/proc/self/fd").iterdir())
        return True

    with socket.socket(socket.AF_UNIX) as client:
        client.connect(f"{exporter.data}/admin.sock")
        client.sendall(b"GET /v1/copies/export HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert await asyncio.to_thread(client.recv, 12) == b"HTTP/1.1 200"
        await until(is_open)  # the header is sent before the file is opened
    await until(lambda: not is_open())
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


def test_copies_may_expire_or_fail_while_the_archive_is_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    paths = [write_copies(tmp_path, number, text) for number, text in enumerate((LONG_TEXT, TEXT, LONG_TEXT, TEXT))]
    pieces = files.MailboxCopy.pieces

    def failing_pieces(copy: files.MailboxCopy) -> Iterator[bytes]:
        for number, piece in enumerate(pieces(copy)):
            if number == 8:
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            yield piece

    head = ArchiveHead("mx1", ["mx1"], 0, True, 0, 0, 0, None)
    blocks = archive_blocks(head, files.read_copies(paths[0].parent))
    first = next(blocks)
    paths[0].unlink()
    paths[1].unlink()
    monkeypatch.setattr(files.MailboxCopy, "pieces", failing_pieces)
    members = members_of(first + b"".join(blocks))
    assert (members["copies/0000001.eml"], members["copies/0000004.eml"]) == (LONG_TEXT, TEXT)
    assert "copies/0000003.json" not in members
    end: dict[str, Any] = json.loads(members["end.json"])
    assert (end["copies"], end["damaged"]) == (2, 2)
    assert end["problems"][0].startswith(f"{paths[1].name}: it was deleted before its turn")
    assert end["problems"][1] == f"the text of {QUEUE_ID}: Input/output error"
