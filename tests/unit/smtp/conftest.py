"""Fixtures that run a session test on every variant of the session, and a scanner test on both implementations."""

from __future__ import annotations

import os
from importlib import import_module
from importlib.util import find_spec
from types import ModuleType

import pytest

from smtpraft.config import ENGINE_FAST, ENGINES
from smtpraft.smtp import COMPILED, server
from tests.rig.parts.halves import plain_modules
from tests.rig.parts.session import Peer

PLAIN = f"{ENGINE_FAST}, plain"
NO_FRONT = f"{ENGINE_FAST}, without its front"


@pytest.fixture(params=[*ENGINES, *([PLAIN] if COMPILED else []), *([NO_FRONT] if server.Front is not None else [])])
def engine(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Select the session for every `Peer` of the test: each engine, and the default one uncompiled and frontless."""
    name = str(request.param)
    if name in (PLAIN, NO_FRONT):
        monkeypatch.setattr(server, "Front", None)
    if name == NO_FRONT:
        name = ENGINE_FAST
    if name == PLAIN:
        name = ENGINE_FAST
        monkeypatch.setattr(server, "SessionProtocol", plain_modules()["session"].SessionProtocol)
    monkeypatch.setattr(Peer, "engine", name)
    return name


@pytest.fixture(params=["_purescan", "_fastscan"], scope="session")
def scan(request: pytest.FixtureRequest) -> ModuleType:
    """Each implementation of the scanners."""
    name = f"smtpraft.smtp.scan.{request.param}"
    if find_spec(name) is None and os.environ.get("SMTPRAFT_REQUIRE_EXTENSIONS", "0") in ("", "0"):
        pytest.skip("the compiled half is not built")
    return import_module(name)
