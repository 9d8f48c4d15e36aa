"""The checks that take turns in CI, as `.ci/rota.toml` lists them.

python -m tests.rota [NAME]      runs the slice whose turn it is, or the named one: `make rota [SLICE=NAME]`
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import tomllib
from functools import cache
from pathlib import Path
from typing import Final

import msgspec

ROOT: Final = Path(__file__).parents[1]
FILE: Final = ROOT / ".ci" / "rota.toml"
TURN_VARIABLE: Final = "SMTPRAFT_TURN"
_REQUIRE: Final = "SMTPRAFT_REQUIRE_PROGRAMS"


class Slice(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One turn: targets of `make`, then the tests that match a pattern and are not in the fixed part."""

    name: str
    make: tuple[str, ...] = ()
    tests: tuple[str, ...] = ()
    environment: dict[str, str] = {}

    def has(self, test_id: str) -> bool:
        """True if one of the slice's patterns matches the test."""
        return any(matches(pattern, test_id) for pattern in self.tests)


class Rota(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The whole file."""

    slices: tuple[Slice, ...]
    before_release: dict[str, str]
    """The pattern of each long form, and that of its short form."""
    whole_targets: tuple[str, ...] = ()
    """The targets of `make` that run before a release, beside the slices."""

    def everything(self) -> list[Slice]:
        """Return all that must pass before a release, in pieces that can run alone."""
        targets = [Slice(f"make {name}", (name,), environment={_REQUIRE: ""}) for name in self.whole_targets]
        other_half = Slice("other-half", ("test-slow",), environment={"ARGS": "-m other_half"})
        return [*targets, *self.slices, other_half, *(Slice(long, tests=(long,)) for long in self.before_release)]

    def slice(self, name: str | None = None) -> Slice:
        """Return the named slice; without a name, the one whose turn it is."""
        if name is None:
            return self.slices[turn() % len(self.slices)]
        return {each.name: each for each in self.everything()}[name]


def read() -> Rota:
    """Return the rota of this tree."""
    return msgspec.convert(tomllib.loads(FILE.read_text("utf-8")), Rota)


def turn() -> int:
    """Return the rota's number: the day on which the last commit was written, in days since 1970. 0 without git."""
    if given := os.environ.get(TURN_VARIABLE):
        return int(given)
    if not shutil.which("git"):
        return 0
    written = subprocess.run(["git", "log", "-1", "--format=%at"], cwd=ROOT, capture_output=True, check=False).stdout
    return int(written.split()[-1]) // 86_400 if written else 0


def matches(pattern: str, test_id: str) -> bool:
    """True if the id starts with `pattern`, in which `*` stands for anything."""
    return _compiled(pattern).match(test_id) is not None


@cache
def _compiled(pattern: str) -> re.Pattern[str]:
    return re.compile(".*".join(map(re.escape, pattern.split("*"))))


def commands(chosen: Slice) -> list[list[str]]:
    """Return the commands that run a slice."""
    found = [["make", "--no-print-directory", target] for target in chosen.make]
    if chosen.tests:
        files = dict.fromkeys(pattern.partition("::")[0] for pattern in chosen.tests)
        paths = [os.path.dirname(file) if "*" in file else file for file in files]
        found.append([sys.executable, "-m", "pytest", "-m", "", "--slice", chosen.name, "--durations=5", *paths])
    return found


def main() -> int:
    """Run the slice that the command line names, or the one whose turn it is."""
    rota = read()
    parser = argparse.ArgumentParser(prog="make rota", usage="make rota [SLICE=NAME]")
    parser.add_argument("name", metavar="SLICE", nargs="?", choices=[each.name for each in rota.slices])
    return run(rota.slice(parser.parse_args().name))


def run(chosen: Slice) -> int:
    """Run a slice. Return the status of its first command that fails, or 0."""
    print(f"rota: {chosen.name}", flush=True)
    environ = os.environ | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    if os.geteuid() == 0:
        environ[_REQUIRE] = "1"  # the slice installs them: a test that lacks one fails
    for command in commands(chosen):
        if status := subprocess.run(command, cwd=ROOT, env=environ | chosen.environment, check=False).returncode:
            return status
    return 0


def workers_in_turn(path: Path, number: int) -> int:
    """Return how many workers a node has in this file's tests while `number` is the rota's number."""
    return (sorted(path.parent.glob("test_*.py")).index(path) + number) % 2


if __name__ == "__main__":
    sys.exit(main())
