"""A build uses the cores that it may use, and never reuses a module that a new compile could make differently."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

building = pytest.importorskip("release.building", reason="not in a tree of the source")

GIB = 1 << 30
V2, V1 = "0::/a/b", "3:cpu,cpuacct:/a\n2:memory:/a"


@pytest.mark.parametrize(
    ("groups", "files", "expected"),
    [
        ("", {}, 16),
        ("", {"proc/meminfo": "MemTotal: 9 kB\nMemAvailable:    2097152 kB"}, 4),
        (V2, {"a/b/cpu.max": "max 100000", "a/b/memory.max": "max"}, 16),
        (V2, {"a/b/cpu.max": "max 100000", "a/cpu.max": "250000 100000"}, 3),
        (V2, {"memory.max": str(GIB)}, 2),
        (V2, {"a/b/memory.max": "1000"}, 1),
        (V1, {"cpu,cpuacct/a/cpu.cfs_quota_us": "-1", "cpu,cpuacct/a/cpu.cfs_period_us": "100000"}, 16),
        (V1, {"cpu,cpuacct/cpu.cfs_quota_us": "200000", "cpu,cpuacct/cpu.cfs_period_us": "100000"}, 2),
        (V1, {"memory/a/memory.limit_in_bytes": str(3 * GIB)}, 6),
    ],
)
def test_the_tightest_limit_sets_the_number_of_jobs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, groups: str, files: dict[str, str], expected: int
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(16)))
    for name, text in {"proc/self/cgroup": groups, **files}.items():
        path = tmp_path / (name if name.startswith("proc/") else f"sys/fs/cgroup/{name}")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"{text}\n")
    assert building.jobs_count(tmp_path) == expected


@pytest.mark.parametrize(
    "change", ["source", "new source", "python", "cython", "flags", "module", "no module", "record", "no record"]
)
def test_modules_are_reused_until_anything_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    monkeypatch.chdir(tmp_path)
    source, module = Path("a.pyx"), Path("a.so")
    source.write_text("source")
    module.write_text("module")

    def recipe(cython: str = "3.2") -> object:
        return building.recipe_of(building.digests(Path().glob("*.pyx")), cython)

    building.record(recipe(), {"a": module})
    assert building.reusable(recipe()) == {"a": module}
    files = {"source": source, "new source": Path("b.pyx"), "module": module, "record": building.RECORD}
    if change in files:
        files[change].write_text("changed")
    elif change.startswith("no "):
        files[change.removeprefix("no ")].unlink()
    elif change == "python":
        monkeypatch.setattr(sys, "version", "3.11.99")
    elif change == "flags":
        monkeypatch.setenv("CFLAGS", "-DCHANGED")
    assert building.reusable(recipe("3.3" if change == "cython" else "3.2")) == {}
