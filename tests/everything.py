"""`make test-all`: runs all that must pass before a release, one piece at a time, and records the results.

The record, `build/test-all.json`, belongs to one state of the code. A later run leaves out what has passed on that
code. Documents do not count as code.
"""

from __future__ import annotations

import hashlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from tests import rota

RECORD: Final = Path("build", "test-all.json")
DOCUMENTS: Final = ("*.md", "docs/*.png", "*.svg", "benches/figures.json")
NARROWING: Final = (
    *("ARGS", "TESTS", "MAKEFLAGS", "PYTEST_ADDOPTS"),
    *("SMTPRAFT_SCALE", "SMTPRAFT_PURE", "SMTPRAFT_DEB", "SMTPRAFT_DEB_13"),
)
"""Variables that would make a piece test less, or something else. They are ignored."""


def code_digest(root: Path) -> str:
    """Return a digest of all files that git does not ignore, committed or not, except documents."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", *(f":!{d}" for d in DOCUMENTS)]
    digest = hashlib.sha256()
    for name in sorted(subprocess.check_output(command, cwd=root).split(b"\0")):
        if (file := root / os.fsdecode(name)).is_file():
            digest.update(name + b"\0" + hashlib.sha256(file.read_bytes()).digest())
    return digest.hexdigest()


def run_all(root: Path, pieces: Sequence[rota.Slice], run: Callable[[rota.Slice], int]) -> int:
    """Run the pieces that have not passed on this code, also after one has failed. Return 0 if all have passed."""
    file, code = root / RECORD, code_digest(root)
    file.parent.mkdir(exist_ok=True)
    results: dict[str, list[int]] = json.loads(file.read_text()).get(code, {}) if file.exists() else {}
    left = [each for each in pieces if 0 not in results.get(each.name, [])]
    print(f"test-all: {len(pieces) - len(left)} of {len(pieces)} pieces have passed on this code", flush=True)
    for number, piece in enumerate(left, start=1):
        began = time.monotonic()
        status = run(piece)
        if code_digest(root) != code:
            print(f"test-all: the code changed during `{piece.name}`. See `git status`, then run this again")
            return 1
        results.setdefault(piece.name, []).append(status)
        file.with_suffix(".new").write_text(json.dumps({code: results}, indent=1))
        file.with_suffix(".new").replace(file)
        verdict = f"{'FAILED' if status else 'passed'} after {time.monotonic() - began:.0f} s"
        print(f"test-all: {number} of {len(left)}: {piece.name} {verdict}", flush=True)
    for name, statuses in results.items():
        if any(statuses):
            print(f"test-all: {name} {'FAILED' if all(statuses) else 'passed only when run again: find the cause'}")
    passed = sum(0 in results[each.name] for each in pieces)
    print(f"test-all: {passed} of {len(pieces)} pieces have passed")
    return int(passed < len(pieces))


if __name__ == "__main__":
    if os.geteuid() != 0 or not (rota.ROOT / ".git").exists():
        sys.exit("make test-all installs programs and builds earlier releases: run it as root, in a git clone")
    for name in NARROWING:
        os.environ.pop(name, None)
    os.environ[rota.TURN_VARIABLE] = "0"  # else a commit between two runs could swap the halves of the fault tests
    try:
        sys.exit(run_all(rota.ROOT, rota.read().everything(), rota.run))
    except KeyboardInterrupt:
        sys.exit("test-all: interrupted. `make test-all` goes on from here")
