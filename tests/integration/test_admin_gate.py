"""The admin port and those who connect to it and say nothing."""

from __future__ import annotations

import asyncio
import time

import pytest

from smtpraft.admin import gate
from smtpraft.admin.gate import Gate
from tests.waiting import LIMIT_S


class Echo(asyncio.Protocol):
    """In the place of the HTTP server."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.transport.write(data)  # type: ignore[attr-defined]


async def test_the_silent_make_room_for_those_who_ask(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gate, "connections_max", lambda: 4)
    monkeypatch.setattr(gate, "SILENT_S", 3600.0)
    waiting: dict[Gate, None] = {}
    server = await asyncio.get_running_loop().create_server(lambda: Gate(waiting, Echo, lambda: 0), "127.0.0.1", 0)
    address = server.sockets[0].getsockname()[:2]
    silent = [await asyncio.open_connection(*address) for _ in range(6)]
    reader, writer = await asyncio.open_connection(*address)
    writer.write(b"GET")
    assert await reader.readexactly(3) == b"GET"
    async with asyncio.timeout(LIMIT_S):
        for quiet, _ in silent[:3]:
            assert await quiet.read() == b""
    assert len(waiting) == 3
    loop = asyncio.get_running_loop()
    monkeypatch.setattr(loop, "time", lambda: time.monotonic() + gate.SILENT_S)
    async with asyncio.timeout(LIMIT_S):
        for quiet, _ in silent[3:]:
            assert await quiet.read() == b""
    writer.write(b"more")
    assert await reader.readexactly(4) == b"more", "who has spoken is left alone"
    assert not waiting
    writer.close()
    server.close()
