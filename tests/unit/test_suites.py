"""The rule that divides the tests into two suites."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from tests.suites import is_server

ROOT: Final = Path(__file__).parents[2]
SETTINGS: Final = "[pytest]\nmarkers =\n  nodes\n  main_job\n  costly\n  fault\n  internet\n  distance\n"
TESTS: Final = """
import subprocess, pytest

def start(): subprocess.run(["true", "smtpraft", "serve"], check=True)

def test_unmarked(): start()
def test_plain(): subprocess.run(["true"], check=True)
@pytest.mark.nodes
def test_nodes(): start()
@pytest.mark.fault
def test_fault(): start()
@pytest.mark.internet
def test_internet(): start()
@pytest.mark.distance
def test_distance(): start()
@pytest.mark.nodes
@pytest.mark.main_job
def test_main_job(): start()
@pytest.mark.costly
def test_costly(): pass
"""


@pytest.fixture(scope="module")
def reports(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """What pytest says of `TESTS`, by suite."""
    directory = tmp_path_factory.mktemp("suites")
    (directory / "pytest.ini").write_text(SETTINGS)
    (directory / "test_some.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-p", "tests.suites", "-rA", "--suite"]
    environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return {
        suite: subprocess.run([*command, suite], cwd=directory, env=environment, capture_output=True, text=True).stdout
        for suite in ("quick", "nodes")
    }


def named(report: str, outcome: str) -> set[str]:
    return set(re.findall(rf"^(?:{outcome}) test_some\.py::test_(\w+)", report, re.MULTILINE))


def test_a_test_that_starts_a_node_without_the_mark_fails(reports: dict[str, str]) -> None:
    assert named(reports["quick"] + reports["nodes"], "ERROR|FAILED") == {"unmarked"}
    assert "this test starts `true smtpraft serve`: give it the mark `nodes`" in reports["quick"]


def test_each_test_is_in_exactly_one_suite(reports: dict[str, str]) -> None:
    assert named(reports["quick"], "PASSED|ERROR") == {"unmarked", "plain", "main_job"}
    assert named(reports["nodes"], "PASSED|ERROR") == {"nodes", "fault", "internet", "distance", "costly"}


@pytest.mark.parametrize(
    ("command", "starts"),
    [
        ("python -m smtpraft serve", True),
        ("/usr/bin/smtpraft demo", True),
        ("python -m smtpraft.tools.bench.lognode", True),
        ("unshare --net /usr/sbin/postfix start-fg", True),
        ("python -m smtpraft serve --help", False),
        ("python -m smtpraft status", False),
        ("other serve", False),
    ],
)
def test_a_server_is_known_by_its_command(command: str, starts: bool) -> None:
    assert is_server(command.split()) == starts
