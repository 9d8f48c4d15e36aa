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
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Final, Literal

import msgspec

ROOT: Final = Path(__file__).parents[1]
FILE: Final = ROOT / ".ci" / "rota.toml"
TURN_VARIABLE: Final = "SMTPRAFT_TURN"
PACKAGES_VARIABLE: Final = "SMTPRAFT_SHARED_PACKAGES"
"""A folder in which the pieces of one `make test-all` share the Debian packages, so that only the first builds them."""
_REQUIRE: Final = "SMTPRAFT_REQUIRE_PROGRAMS"
_PARALLEL: Final = {
    "": (),
    "files": ("--numprocesses=2", "--dist=loadfile"),
    "tests": ("--numprocesses=2", "--dist=worksteal"),
}


class Slice(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Targets of `make`, then the tests that match a pattern and are not in the fixed part. See `.ci/rota.toml`."""

    name: str
    make: tuple[str, ...] = ()
    tests: tuple[str, ...] = ()
    environment: dict[str, str] = {}
    reads: tuple[str, ...] = ()
    covered_by: str = ""
    merges: tuple[str, ...] = ()
    parallel: Literal["", "files", "tests"] = ""

    def has(self, test_id: str) -> bool:
        """True if one of the slice's patterns matches the test."""
        return any(matches(pattern, test_id) for pattern in self.tests)


class Rota(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The whole file."""

    slices: tuple[Slice, ...]
    """These take turns in CI."""
    before_release: dict[str, str]
    """The pattern of each long form, and that of its short form."""
    whole_targets: dict[str, tuple[str, ...]] = {}
    """The targets of `make` that run before a release, each with its `reads`."""
    long_slices: tuple[Slice, ...] = ()
    """These are too long for CI, and run before a release."""

    def pieces(self) -> list[Slice]:
        """Return all pieces that can run alone."""
        targets = [
            Slice(f"make {name}", (name,), environment={_REQUIRE: ""}, reads=reads)
            for name, reads in self.whole_targets.items()
        ]
        long_forms = [Slice(long, tests=(long,)) for long in self.before_release]
        named = {each.name: each for each in (*self.slices, *self.long_slices, *long_forms)}
        long_slices = [_merged(each, [named[name] for name in each.merges]) for each in self.long_slices]
        return [*targets, *self.slices, *long_slices, *long_forms]

    def everything(self) -> list[Slice]:
        """Return the pieces that must pass before a release: those that no other piece covers or merges."""
        merged = {name for each in self.long_slices for name in each.merges}
        return [each for each in self.pieces() if not each.covered_by and each.name not in merged]

    def slice(self, name: str | None = None) -> Slice:
        """Return the named piece; without a name, the slice whose turn it is."""
        if name is None:
            return self.slices[turn() % len(self.slices)]
        return {each.name: each for each in self.pieces()}[name]


def _merged(whole: Slice, parts: Sequence[Slice]) -> Slice:
    """Return `whole` with the targets, tests and reads of `parts` added."""
    assert all(each.environment == whole.environment for each in parts), f"{whole.name} merges other environments"
    joined = {
        field: tuple(dict.fromkeys(value for each in (whole, *parts) for value in getattr(each, field)))
        for field in ("make", "tests", "reads")
    }
    return msgspec.structs.replace(whole, **joined)


def read() -> Rota:
    """Return the rota of this tree."""
    return msgspec.convert(tomllib.loads(FILE.read_text("utf-8")), Rota)


def turn() -> int:
    """Return the rota's number: the count of commits, or 0 without git.

    A shallow clone has the same count at every commit, so there the number is the start of the commit's id.
    """
    if given := os.environ.get(TURN_VARIABLE):
        return int(given)
    if _git("rev-parse", "--is-shallow-repository") == "true":
        return int(_git("rev-parse", "HEAD")[:8], 16)
    return int(_git("rev-list", "--count", "HEAD") or 0)


def _git(*words: str) -> str:
    if not shutil.which("git"):
        return ""
    return subprocess.run(["git", *words], cwd=ROOT, capture_output=True, text=True, check=False).stdout.strip()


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
        files = sorted({pattern.partition("::")[0] for pattern in chosen.tests})
        paths = [os.path.dirname(file) if "*" in file else file for file in files]
        options = ("-m", "", "--slice", chosen.name, "--durations=5", *_PARALLEL[chosen.parallel])
        found.append([sys.executable, "-m", "pytest", *options, *paths])
    return found


def main() -> int:
    """Run the slice that the command line names, or the one whose turn it is."""
    rota = read()
    parser = argparse.ArgumentParser(prog="make rota", usage="make rota [SLICE=NAME]")
    parser.add_argument("name", metavar="SLICE", nargs="?", choices=[each.name for each in rota.pieces()])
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
