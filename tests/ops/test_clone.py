"""The `make` commands of the manual, typed in a new clone of the last commit, which is built without its compiled half.

Where such a command runs a whole suite of tests, a variable in the environment selects a part of it.
"""

from __future__ import annotations

import os
import re
import shlex
import subprocess
from pathlib import Path
from typing import Final

import pytest

from tests.manual import CLONE, README, ROOT, read, to_type
from tests.rig.programs import fetching, needed

pytestmark = [pytest.mark.ops, pytest.mark.nodes, pytest.mark.timeout(900)]

OF_THIS_RUN: Final = ("MAKE", "MFLAGS", "ARGS", "TESTS", "PYTEST_", "SMTPRAFT_")
"""The starts of the variables that `make test-ops` must not pass on."""


def shell(script: str, directory: Path, **variables: str) -> str:
    """Run commands until one fails; return what they printed."""
    environ = {name: value for name, value in fetching().items() if not name.startswith(OF_THIS_RUN)}
    environ |= {"SMTPRAFT_NO_EXTENSIONS": "1", **variables}
    command = ["bash", "-euxc", f"exec 2>&1\n{script}"]
    done = subprocess.run(command, cwd=directory, env=environ, stdout=subprocess.PIPE, text=True, check=False)
    assert done.returncode == 0, done.stdout[-4000:]
    return done.stdout


@pytest.fixture(scope="module")
def tried(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, str]:
    """The clone, and what the README's commands have printed."""
    if not (ROOT / ".git").exists():
        pytest.skip("no git history here to clone")
    needed("git", "git")
    needed("make", "make")
    directory = tmp_path_factory.mktemp("clone")
    (block,) = (block for block in to_type(README) if block.startswith(CLONE))
    printed = shell(block.replace("URL", shlex.quote(str(ROOT))), directory, TESTS="tests/unit/test_manual.py")
    return directory / "smtpraft", printed


def test_the_demo_and_the_tests_run_in_a_new_clone(tried: tuple[Path, str]) -> None:
    clone, printed = tried
    assert printed.index("demo: that was pure Python") < printed.index("venv: smtpraft"), "only `make test` builds"
    assert f"rootdir: {clone}\n" in printed
    assert re.search(r"= \d+ passed in ", printed)


def test_the_comparison_with_postfix_runs(tried: tuple[Path, str]) -> None:
    if os.geteuid() != 0:
        pytest.skip("a network of its own takes root")
    (one,) = re.findall(r"`(ARGS='-k mx\..*?')`", read("../tests/README.md"))
    block = f"make test-parity\nmake test-parity {one}"
    printed = shell(block, tried[0], ARGS="-k mx.rcpt.451.once.refusing")
    assert len(re.findall(r"= \d+ passed, \d+ deselected in ", printed)) == 2
