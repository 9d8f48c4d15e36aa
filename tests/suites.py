"""The rule that divides the tests into two suites, as a plugin of pytest.

A test that starts a node's process or a server of others has the mark `nodes`, and runs with `make test-nodes`.
`make test` has all other tests, and the one with the mark `main_job`. A test that starts such a process without the
mark fails, so the rule holds for tests that are yet to be written.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Generator, Sequence
from typing import Final

import pytest

IMPLY_NODES: Final = ("fault", "internet", "distance")
NODE_ARGUMENTS: Final = frozenset({"serve", "demo", "smtpraft.bench.lognode"})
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

_SUITES: Final = {
    "quick": lambda item: not item.get_closest_marker("nodes") or bool(item.get_closest_marker("main_job")),
    "nodes": lambda item: bool(item.get_closest_marker("nodes")) and not item.get_closest_marker("main_job"),
}
_started: list[str] = []  # audit hooks are the interpreter's, and so is what they see


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--suite", choices=list(_SUITES), help="only the tests of `make test`, or of `make test-nodes`")


def pytest_configure() -> None:
    sys.addaudithook(_note_start)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for item in items:
        if any(item.get_closest_marker(name) for name in IMPLY_NODES):
            item.add_marker(pytest.mark.nodes)
    if suite := config.getoption("--suite"):
        config.hook.pytest_deselected(items=[item for item in items if not _SUITES[suite](item)])
        items[:] = filter(_SUITES[suite], items)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None]:
    yield
    started, _started[:] = list(_started), []
    if started and not item.get_closest_marker("nodes"):
        pytest.fail(f"this test starts `{started[0]}`: give it the mark `nodes`", pytrace=False)


def _note_start(event: str, arguments: tuple[object, ...]) -> None:
    if event == "subprocess.Popen" and isinstance(arguments[1], list | tuple) and is_server(arguments[1]):
        _started.append(" ".join(map(str, arguments[1])))


def is_server(command: Sequence[object]) -> bool:
    """True if this command starts a node, or a server of others."""
    words = [str(word) for word in command]
    is_ours = any("smtpraft" in word for word in words) and "--help" not in words
    return (is_ours and not NODE_ARGUMENTS.isdisjoint(words)) or not SERVERS.isdisjoint(map(os.path.basename, words))
