"""Fixtures of the operations tests. `make test-ops` installs their dependency group, `ops`."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from tests.rig.programs import fetching, needed

ROOT: Final = Path(__file__).parents[2]


@pytest.fixture(scope="session")
def package() -> Path:
    """The package: SMTPRAFT_DEB in the environment, else made of this tree."""
    needed("dpkg-deb", "dpkg")
    if given := os.environ.get("SMTPRAFT_DEB"):
        return Path(given)
    command = [sys.executable, "-m", "release.deb", "--source"]
    done = subprocess.run(command, cwd=ROOT, env=fetching(), capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    made = re.search(r"dist/(\S+\.deb)", done.stdout)
    assert made, done.stdout
    return ROOT / "dist" / made[1]
