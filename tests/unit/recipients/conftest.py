"""Records on a real machine, in place of a cluster."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from smtpraft.features import Feature
from smtpraft.spool.client import SpoolClient
from smtpraft.spool.recordclient import Records
from tests.unit.spool.journal import Bench, Single


class Node(Single):
    """As a node does, it answers when the change has been told."""

    async def replicate(self, command: bytes, **options: object) -> object:  # type: ignore[override]
        answer = await super().replicate(command, **options)  # type: ignore[arg-type]
        await asyncio.sleep(0)
        return answer


@pytest.fixture
async def records(tmp_path: Path) -> AsyncIterator[Records]:
    bench = Bench(str(tmp_path / "spool.db"))
    client = SpoolClient(Node(bench), bench.machine)
    client.attach(asyncio.get_running_loop())
    yield Records(Node(bench), bench.machine, client, level=lambda: Feature.GRANTS)
    await client.close()
    bench.machine.close()
