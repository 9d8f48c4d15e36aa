"""Real loopback sockets, on both event loops."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any

import pytest
import uvloop

from smtpraft.smtp import proxy, server
from smtpraft.tls import server as tls_server
from tests.integration.clock import HOUR_S, Clock

from .room import Room, StartRoom


def pytest_asyncio_loop_factories(
    config: pytest.Config, item: pytest.Item
) -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Every test here runs once per loop."""
    return {"asyncio": asyncio.new_event_loop, "uvloop": uvloop.new_event_loop}


@pytest.fixture(autouse=True)
def timeouts_out_of_reach(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """No client is cut because the machine is slow. The sessions' timeouts are looked at only in tests with `clock`."""
    monkeypatch.setattr(proxy, "HEADER_S", HOUR_S)
    monkeypatch.setattr(tls_server, "HANDSHAKE_S", HOUR_S)
    if "clock" not in request.fixturenames:
        monkeypatch.setattr(server, "SWEEP_S_MIN", HOUR_S)


@pytest.fixture
async def clock() -> Clock:
    """The loop's clock, for the test to set ahead."""
    return Clock()


@pytest.fixture
async def start_room() -> AsyncIterator[StartRoom]:
    """Start servers; they are closed after the test, and must have forgotten everything by then."""
    rooms: list[Room] = []

    async def start(**settings: Any) -> Room:
        room = Room(**settings)
        rooms.append(room)
        await room.server.start()
        return room

    yield start
    for room in rooms:
        await room.close()
        assert room.server.host.memory.used_bytes == 0
