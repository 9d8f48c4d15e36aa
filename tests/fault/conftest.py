"""What the fault tests share: a directory that is gone afterwards, uvloop, and figures at the end of the run."""

from __future__ import annotations

import asyncio
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import pytest
import uvloop

from .cluster import Cluster
from .figures import Figures

_FIGURES = pytest.StashKey[Figures]()


def pytest_asyncio_loop_factories(
    config: pytest.Config, item: pytest.Item
) -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Clients and sink share two cores with the nodes: the faster loop."""
    return {"uvloop": uvloop.new_event_loop}


def pytest_configure(config: pytest.Config) -> None:
    config.stash[_FIGURES] = Figures()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Leave out the variant with workers of a test's long form: it is slow twice over."""
    items[:] = [item for item in items if not (_uses_workers(item) and len(list(item.iter_markers("slow"))) > 1)]


def _uses_workers(item: pytest.Item) -> bool:
    return any("workers" in mark.args for mark in item.iter_markers("usefixtures"))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Say what was measured. Nothing of it decides: a shared machine is no place for that."""
    lines = config.stash[_FIGURES].lines() if _FIGURES in config.stash else []
    if lines:
        terminalreporter.section("figures of the fault tests (this machine, shared; nothing rests on them)")
        for line in lines:
            terminalreporter.line(line)


@pytest.fixture(scope="session")
def figures(pytestconfig: pytest.Config) -> Figures:
    """Where a test leaves what it measured."""
    return pytestconfig.stash.setdefault(_FIGURES, Figures())


@pytest.fixture(params=[0, pytest.param(1, marks=pytest.mark.slow)], ids="workers={}".format)
def workers(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> int:
    """Run the test without `smtp.workers`, and among the slow tests also with one worker a node. Return the count."""
    monkeypatch.setattr(Cluster, "common_settings", {"SMTP__WORKERS": str(request.param)})
    return int(request.param)


@pytest.fixture(scope="module")
def module_directory() -> Iterator[Path]:
    """As `directory`, for all tests of a module together."""
    yield from _directory()


@pytest.fixture
def directory() -> Iterator[Path]:
    """An empty directory, removed after the test; SMTPRAFT_KEEP=1 in the environment keeps it."""
    yield from _directory()


def _directory() -> Iterator[Path]:
    path = Path(tempfile.mkdtemp(prefix="smtpraft-fault-"))
    try:
        yield path
    finally:
        if os.environ.get("SMTPRAFT_KEEP"):
            print(f"kept: {path}")
        else:
            shutil.rmtree(path, ignore_errors=True)
