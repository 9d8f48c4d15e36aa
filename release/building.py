"""How `setup.py` compiles: how many jobs run, when modules are reused, and the progress line.

`python -m release.building PIP_ARGUMENTS` runs pip, and shows only that line unless pip fails. Uses only the standard
library, because nothing else is available during a build.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import math
import os
import platform
import re
import subprocess
import sys
import sysconfig
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final

JOB_BYTES: Final = 512 << 20  # twice what gcc 12 needs for a large module
RECORD: Final = Path("build", "compiled-modules.json")
"""The recipe of the last complete in-place build, and the path and SHA-256 of each of its modules."""
_VARIABLES: Final = ("CC", "CFLAGS", "CPPFLAGS", "LDFLAGS", "LDSHARED", "SMTPRAFT_ABI3")
_PROGRESS: Final = re.compile(r"smtpraft: (compil.*)")
_COUNT: Final = re.compile(r"compiled (\d+) of (\d+) ")
_LINES_SHOWN: Final = 60


# ---- jobs


def jobs_count(root: Path = Path("/")) -> int:
    """Return how many compilers to run: one for each core that this process may use, as far as the memory allows."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    limits = [cores]
    if available := re.search(r"^MemAvailable: +(\d+) kB", _text(root / "proc/meminfo"), re.MULTILINE):
        limits.append(int(available[1]) * 1024 // JOB_BYTES)
    for group in _control_groups(root):  # a missing limit reads "max" or "-1"
        quota = _text(group / "cpu.max") or f"{_text(group / 'cpu.cfs_quota_us')} {_text(group / 'cpu.cfs_period_us')}"
        if share := re.fullmatch(r"(\d+) (\d+)", quota):
            limits.append(math.ceil(int(share[1]) / int(share[2])))
        memory = _text(group / "memory.max") or _text(group / "memory.limit_in_bytes")
        if memory.isdecimal():
            limits.append(int(memory) // JOB_BYTES)
    return max(1, min(limits))


def _control_groups(root: Path) -> Iterator[Path]:
    """Yield the folders of this process's control groups, of version 1 or 2, and of their ancestors."""
    for line in _text(root / "proc/self/cgroup").splitlines():
        _, controllers, name = line.split(":", 2)
        group = Path(name.lstrip("/"))
        for each in (group, *group.parents):
            yield root / "sys/fs/cgroup" / controllers / each


def _text(path: Path) -> str:
    with contextlib.suppress(OSError):
        return path.read_text().strip()
    return ""


# ---- reuse


def digests(files: Iterable[Path]) -> dict[str, str]:
    """Return the SHA-256 of each file that exists, by its path."""
    return {str(file): hashlib.sha256(file.read_bytes()).hexdigest() for file in files if file.exists()}


def recipe_of(sources: Mapping[str, str], cython_version: str) -> dict[str, object]:
    """Return what compiled modules depend on, for this interpreter. `sources` are digests."""
    return {
        "sources": dict(sources),
        "python": [sys.version, sys.base_prefix, sysconfig.get_config_var("EXT_SUFFIX"), *platform.libc_ver()],
        "cython": cython_version,
        "environment": {name: os.environ.get(name) for name in _VARIABLES},
    }


def record(recipe: Mapping[str, object], modules: Mapping[str, Path]) -> None:
    """Note that the files of `modules`, by module name, were compiled by `recipe`."""
    paths = {name: str(path) for name, path in modules.items()}
    RECORD.parent.mkdir(exist_ok=True)
    RECORD.write_text(json.dumps({"recipe": recipe, "paths": paths, "digests": digests(modules.values())}, indent=1))


def reusable(recipe: Mapping[str, object]) -> dict[str, Path]:
    """Return the files of the in-place modules by name, if `recipe` made them and all are unchanged; else nothing."""
    with contextlib.suppress(OSError, ValueError, KeyError):
        noted = json.loads(RECORD.read_text())
        modules = {name: Path(path) for name, path in noted["paths"].items()}
        found = digests(modules.values())
        if noted["recipe"] == recipe and found == noted["digests"] and len(found) == len(modules):
            return modules
    return {}


# ---- progress


def report(text: str) -> None:
    """Print a step of the build for `run_pip`. `text` begins with "compil"."""
    sys.stdout.write(f"smtpraft: {text}\n")  # in one write, because the compilers' threads print too
    sys.stdout.flush()


def run_pip(arguments: Iterable[str | Path], environ: Mapping[str, str] | None = None, cwd: Path | None = None) -> int:
    """Run pip, show what `setup.py` reports, and return pip's exit status. If pip fails, show its last lines."""
    command = [sys.executable, "-m", "pip", "--verbose", *map(str, arguments)]  # else it hides the build's output
    lines, is_terminal = [], sys.stdout.isatty()
    with subprocess.Popen(
        command, cwd=cwd, env=environ, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace"
    ) as pip:
        assert pip.stdout is not None
        for line in pip.stdout:
            if not (step := _PROGRESS.search(line)):
                lines.append(line)
            elif not (count := _COUNT.match(step[1])) or count[1] == count[2]:
                print(step[1], flush=True)
            elif is_terminal:
                print(step[1], end="\r", flush=True)
            elif int(count[1]) % 10 == 0:
                print(step[1], flush=True)
    if pip.returncode:
        print("\n", *lines[-_LINES_SHOWN:], sep="", file=sys.stderr)
    return pip.returncode


if __name__ == "__main__":
    raise SystemExit(run_pip(sys.argv[1:]))
