"""`make test-all`: runs all that must pass before a release, one piece at a time, and records the results.

The record, `.ci/test-all.json`, lists the runs of each piece. A run counts until the piece's definition or a file
that the piece depends on changes (`depends_on`). No piece depends on documents. The record is in git, so that another
machine can go on, and a release carries its results. `ARGS='NAME …'` runs only these pieces, in that order.
"""

from __future__ import annotations

import hashlib
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec

from tests import rota

RECORD: Final = Path(".ci", "test-all.json")
DOCUMENTS: Final = ("*.md", "docs/*.png", "*.svg", "benches/figures.json")
NARROWING: Final = (
    *("ARGS", "TESTS", "MAKEFLAGS", "PYTEST_ADDOPTS"),
    *("SMTPRAFT_SCALE", "SMTPRAFT_PURE", "SMTPRAFT_DEB", "SMTPRAFT_DEB_13"),
)
"""Variables that would make a piece test less, or something else. They are ignored."""

SIMULATOR: Final = "smtpraft/tools/simulator/"
SIMULATOR_USERS: Final = ("tests/simulation/", "tests/unit/", "tests/fault/test_cluster_keys.py")

_OF_A_SUITE: Final = re.compile(r"tests/(?!rig/|data/)[^/]+/")
_OF_THE_RUNNERS: Final = (".ci/", ".github/", "tests/everything.py")


class Run(msgspec.Struct, frozen=True):
    """One run of a piece. `digest` is of its definition and the files that it depends on."""

    digest: str
    status: int
    seconds: int


def depends_on(piece: rota.Slice, path: str) -> bool:
    """True if a change of this file can change the piece's result.

    Nothing imports a test file, and a suite's other files are imported only within that suite (`unit/test_rig.py`).
    All that lies outside the suites is the product or shared code, except the files that only start the pieces.
    No node imports the simulator, so it counts as a part of the tests that use it.
    """
    if path.startswith(SIMULATOR):
        return any(depends_on(piece, user) for user in SIMULATOR_USERS)
    own = tuple(re.split(r"\*|::", pattern)[0] for pattern in (*piece.tests, *piece.reads))
    if path.startswith(own):
        return True
    if suite := _OF_A_SUITE.match(path):
        return not Path(path).match("test_*.py") and any(start.startswith(suite[0]) for start in own)
    return not path.startswith(_OF_THE_RUNNERS)


def read_files(root: Path) -> dict[str, str]:
    """Return a digest of each file that git does not ignore, committed or not, except documents and the record."""
    left_out = (f":!{pattern}" for pattern in (*DOCUMENTS, RECORD))
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", *left_out]
    names = sorted(map(os.fsdecode, subprocess.check_output(command, cwd=root).split(b"\0")))
    return {name: hashlib.sha256((root / name).read_bytes()).hexdigest() for name in names if (root / name).is_file()}


def digest(piece: rota.Slice, files: Mapping[str, str]) -> str:
    """Return a digest of the piece's definition, and of those of `files` that it depends on."""
    used = [each for each in files.items() if depends_on(piece, each[0])]
    return hashlib.sha256(repr((piece, used)).encode()).hexdigest()


def run_all(root: Path, pieces: Sequence[rota.Slice], run: Callable[[rota.Slice], int]) -> int:
    """Run the pieces that have no pass on this code, also after one has failed. Return 0 if all have passed."""
    file, files = root / RECORD, read_files(root)
    file.parent.mkdir(exist_ok=True)
    record = _read_record(file)
    left = [each for each in pieces if not _passes(record.get(each.name, []), digest(each, files))]
    print(f"test-all: {len(pieces) - len(left)} of {len(pieces)} pieces have passed on this code", flush=True)
    for number, piece in enumerate(left, start=1):
        before, began = digest(piece, files), time.monotonic()
        result = Run(before, run(piece), round(time.monotonic() - began))
        files = read_files(root)
        if digest(piece, files) != before:
            print(f"test-all: the code changed during `{piece.name}`. See `git status`, then run this again")
            return 1
        record.setdefault(piece.name, []).append(result)
        file.with_suffix(".new").write_bytes(msgspec.json.format(msgspec.json.encode(record)) + b"\n")
        file.with_suffix(".new").replace(file)
        verdict = f"{'FAILED' if result.status else 'passed'} after {result.seconds} s"
        print(f"test-all: {number} of {len(left)}: {piece.name} {verdict}", flush=True)
    return _summarise(record, {each.name: digest(each, files) for each in pieces})


def _read_record(file: Path) -> dict[str, list[Run]]:
    try:
        return msgspec.json.decode(file.read_bytes(), type=dict[str, list[Run]])
    except FileNotFoundError:
        return {}
    except msgspec.DecodeError as error:
        sys.exit(f"test-all: cannot read {RECORD}: {error}. Mend it, or delete it to run all pieces again")


def _passes(runs: Sequence[Run], current: str) -> list[Run]:
    return [each for each in runs if each.digest == current and each.status == 0]


def _summarise(record: Mapping[str, Sequence[Run]], digests: Mapping[str, str]) -> int:
    """Name each piece that has not passed, or has ever failed. Return 0 if all have passed."""
    passed: list[Run] = []
    for name, current in digests.items():
        passes = _passes(record[name], current)
        passed += passes[-1:]
        failed = {each.digest for each in record[name] if each.status}
        if not passes:
            print(f"test-all: {name} {'FAILED' if current in failed else 'has changed since it ran'}")
        elif current in failed:
            print(f"test-all: {name} passed only when run again: find the cause")
        elif failed:
            print(f"test-all: {name} failed, and passed after a change")
    minutes = sum(each.seconds for each in passed) // 60
    print(f"test-all: {len(passed)} of {len(digests)} pieces have passed, in {minutes} minutes")
    return int(len(passed) < len(digests))


if __name__ == "__main__":
    if os.geteuid() != 0 or not (rota.ROOT / ".git").exists():
        sys.exit("make test-all installs programs and builds earlier releases: run it as root, in a git clone")
    if subprocess.call(["unshare", "--net", "--pid", "--fork", "--mount-proc", "--cgroup", "true"]):
        sys.exit("make test-all needs namespaces, or it would record skipped tests as passed: use a virtual machine")
    known = {each.name: each for each in rota.read().everything()}
    if unknown := [name for name in sys.argv[1:] if name not in known]:
        sys.exit(f"test-all has no piece {unknown[0]!r}. Choose from: {', '.join(known)}")
    for name in NARROWING:
        os.environ.pop(name, None)
    os.environ[rota.TURN_VARIABLE] = "0"  # else a commit between two runs could swap the halves of the fault tests
    try:
        with tempfile.TemporaryDirectory(prefix="smtpraft-packages-") as packages:
            os.environ[rota.PACKAGES_VARIABLE] = packages
            sys.exit(run_all(rota.ROOT, [known[name] for name in sys.argv[1:] or known], rota.run))
    except KeyboardInterrupt:
        sys.exit("test-all: interrupted. `make test-all` goes on from here")
