"""The rules that divide the tests into suites, as a plugin of pytest.

A test that starts a node's process or a server of others has the mark `nodes`, and runs with `make test-nodes`.
So does a test with the mark `costly`. `make test` has all other tests, and those with the mark `main_job`. A test that
starts such a process without the mark fails, so the rule holds for tests that are yet to be written.

These two, `make test-faults` and `make test-swarm` are the fixed part of CI. The rest is in `.ci/rota.toml`.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Generator, Mapping, Sequence
from typing import Any, Final

import pytest

from tests import rota

IMPLY_NODES: Final = ("fault", "internet", "distance", "swarm")
NODE_ARGUMENTS: Final = frozenset({"serve", "demo", "smtpraft.tools.bench.lognode"})
SERVERS: Final = frozenset(
    {
        "chromium",
        "clamav-milter",
        "clamd",
        "dovecot",
        "exim4",
        "haproxy",
        "knotd",
        "pebble",
        "postfix",
        "prometheus",
        "rspamd",
        "smtp-sink",
        "unbound",
    }
)

SUITES: Final = ("quick", "nodes", "faults", "swarm")
LONGEST_FIRST: Final = (
    "tests/fault/test_cluster_leader_kills.py",
    "tests/ops/test_upgrade.py",
    "tests/parity/test_parity.py",
    "tests/simulation/test_planted.py",
    "tests/simulation/test_simulator.py",
)
"""A suite begins with these files, so that no process is left alone with one of them at the end."""
COLLECTED: Final = pytest.StashKey[Mapping[str, frozenset[str]]]()
"""The id and the marks of each collected test, whether it is selected or not."""

_started: list[str] = []


def suite_of(marks: frozenset[str]) -> str | None:
    """Return the suite of a test with these marks; None if it is not in the fixed part."""
    if "slow" in marks or ("ops" in marks and "quick" not in marks):
        return None
    if "swarm" in marks:
        return "swarm"
    if "privileged" in marks:
        return "faults"
    return "nodes" if marks & {"nodes", "costly"} and "main_job" not in marks else "quick"


def takes_turns(marks: frozenset[str]) -> bool:
    """True if a test with these marks needs a place in the rota: the fixed part has it on no turn."""
    return suite_of(marks) is None and "other_half" not in marks


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--suite", choices=SUITES, help="only this suite of the fixed part; give -m '' with it")
    parser.addoption("--slice", help="only this slice of .ci/rota.toml; give -m '' with it")
    parser.addoption("--measure", action="store_true", help="a benchmark: also judge times (make bench-scale)")


def pytest_configure(config: pytest.Config) -> None:
    """Note each server that is started. An audit hook would also run at every call of `id` and `open`."""
    start = subprocess.Popen.__init__

    def noting(self: subprocess.Popen[Any], args: Any, *more: Any, **options: Any) -> None:
        if isinstance(args, list | tuple) and is_server(args):
            _started.append(" ".join(map(str, args)))
        start(self, args, *more, **options)

    patch = pytest.MonkeyPatch()
    patch.setattr(subprocess.Popen, "__init__", noting)
    config.add_cleanup(patch.undo)


@pytest.fixture(scope="session")
def is_benchmark(pytestconfig: pytest.Config) -> bool:
    """True if the run is a measurement on an idle machine, which may judge times."""
    return bool(pytestconfig.getoption("--measure"))


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Generator[None]:
    collected = list(items)
    for item in items:
        if any(item.get_closest_marker(name) for name in IMPLY_NODES):
            item.add_marker(pytest.mark.nodes)
    yield  # a conftest.py may add marks
    marks = {item.nodeid: frozenset(mark.name for mark in item.iter_markers()) for item in collected}
    config.stash[COLLECTED] = marks
    if suite := config.getoption("--suite"):
        _select(config, items, lambda test_id: suite_of(marks[test_id]) == suite)
        items.sort(key=_rank)
    if name := config.getoption("--slice"):
        chosen = rota.read().slice(name)
        _select(config, items, lambda test_id: takes_turns(marks[test_id]) and chosen.has(test_id))


def _select(config: pytest.Config, items: list[pytest.Item], is_wanted: Callable[[str], bool]) -> None:
    config.hook.pytest_deselected(items=[item for item in items if not is_wanted(item.nodeid)])
    items[:] = [item for item in items if is_wanted(item.nodeid)]


def _rank(item: pytest.Item) -> int:
    file = item.nodeid.partition("::")[0]
    return LONGEST_FIRST.index(file) if file in LONGEST_FIRST else len(LONGEST_FIRST)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None]:
    yield
    started, _started[:] = list(_started), []
    if started and not item.get_closest_marker("nodes"):
        pytest.fail(f"this test starts `{started[0]}`: give it the mark `nodes`", pytrace=False)


def is_server(command: Sequence[object]) -> bool:
    """True if this command starts a node, or a server of others."""
    words = [str(word) for word in command]
    is_ours = any("smtpraft" in word for word in words) and "--help" not in words
    return (is_ours and not NODE_ARGUMENTS.isdisjoint(words)) or not SERVERS.isdisjoint(map(os.path.basename, words))
