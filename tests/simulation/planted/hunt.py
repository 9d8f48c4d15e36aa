"""Plant one bug into a copy of the package, and execute runs there, with the fast path on, until one exposes it."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from time import monotonic
from typing import Final

from .bug import Bug
from .building import build, source_of_module

PACKAGE: Final = Path(__file__).parents[3] / "smtpraft"
SEEDS: Final = 2000
SECONDS: Final = 10
DAY_S: Final = 60
"""CPU seconds; more than any run needs, even on a slow machine."""
CROWD: Final = 100
"""The factor by which wall-clock time may exceed CPU time on a busy machine."""


@dataclass(frozen=True, slots=True)
class Catch:
    """The result of a hunt: the run that exposed the bug. `seed` is None if no run did."""

    seed: int | None
    rule: str = ""
    text: str = ""
    took_s: float = 0.0
    seeds: int = 0
    """The number of runs executed, from seed 0 on."""


def planted(bug: Bug) -> str:
    """Return the text of the file with the bug in it.

    Raises:
        ValueError: the code has changed, and the patch does not apply, or not in one place only.
    """
    text = (PACKAGE / bug.file).read_text()
    if text.count(bug.old) != 1:
        raise ValueError(f"{bug.name!r} stands {text.count(bug.old)} times in {bug.file}: plant it anew")
    return text.replace(bug.old, bug.new)


def hunt(bug: Bug, *, first: int = 0, seeds: int = SEEDS, seconds: int = SECONDS, timeout_s: float = 1200.0) -> Catch:
    """Execute runs with the bug until one exposes it, or `timeout_s` of CPU time is used.

    Raises:
        RuntimeError: the bug does not compile, or the copy does not use the fast path.
    """
    begun = monotonic()
    with tempfile.TemporaryDirectory(prefix="smtpraft-planted-") as directory:
        copy = Path(directory) / "smtpraft"
        shutil.copytree(PACKAGE, copy, ignore=shutil.ignore_patterns("*.c"))
        (copy / bug.file).write_text(planted(bug))
        if (source := source_of_module(f"smtpraft/{bug.file}")) is not None:
            build(Path(directory), source)
        environment = {**os.environ, "PYTHONPATH": directory, "SMTPRAFT_PURE": "0", "SMTPRAFT_LANE": "1"}
        limits = [str(first), str(seeds), str(seconds), str(timeout_s), str(DAY_S)]
        command = [sys.executable, "-P", str(Path(__file__).with_name("days.py")), *limits, bug.needs]
        try:
            done = subprocess.run(
                command,
                env=environment,
                cwd=directory,
                capture_output=True,
                text=True,
                timeout=(timeout_s + DAY_S) * CROWD,
                check=False,
            )
        except subprocess.TimeoutExpired:
            return Catch(None, "TIME", "the machine had no time for it", monotonic() - begun, first)
    took_s = monotonic() - begun
    if done.returncode == -signal.SIGXCPU:
        return Catch(None, "TIME", f"a day took more than {DAY_S} s", took_s, first)
    if done.returncode != 0:
        raise RuntimeError(f"{bug.name!r} was not hunted: {done.stderr[-2000:]}")
    found = json.loads(done.stdout.splitlines()[-1])
    return Catch(found.get("seed"), found.get("rule", ""), found.get("text", ""), took_s, found["seeds"])
