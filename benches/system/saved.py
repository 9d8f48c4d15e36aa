"""Keeps the figures of several runs in one file, and knows which build each figure is of."""

import subprocess
from pathlib import Path
from typing import Final

from smtpraft.tools.bench.figures import Figures

_ROOT: Final = Path(__file__).resolve().parents[2]


def commit() -> str:
    """Return the last commit that changed the package, with a `+` if that has changed since; "" outside a clone."""
    last = _git("log", "-1", "--format=%h", "--", "smtpraft")
    return last + "+" * bool(_git("status", "--porcelain", "--", "smtpraft"))


def merged(old: Figures, new: Figures) -> Figures:
    """Return `old` with the figures that were measured again replaced by those of `new`."""
    reasons = {
        name: reason for name, reason in new.reasons.items() if not any(key.startswith(name) for key in old.values)
    }
    earlier = {
        build: names
        for build, figures in by_build(old).items()
        if build != build_of(new) and (names := [name for name in figures.values if name not in new.values])
    }
    facts, warnings = old.facts | new.facts, old.warnings + new.warnings
    return Figures(facts, old.values | new.values, old.shapes | new.shapes, reasons, warnings, earlier)


def by_build(figures: Figures) -> dict[str, Figures]:
    """Return the values of each build, by its description. The build of the last run comes first."""
    last = build_of(figures)
    builds = {name: build for build, names in figures.earlier.items() for name in names}
    found = {build: Figures(figures.facts) for build in (last, *figures.earlier)}
    for name, values in figures.values.items():
        found[builds.get(name, last)].values[name] = values
    return found


def build_of(figures: Figures) -> str:
    """Describe the build of the last run, with its Python and its processors."""
    facts = figures.facts
    at = f", commit {facts['commit']}" if facts.get("commit") else ""
    return f"smtpraft {facts.get('smtpraft')}{at}; {facts.get('python')}; cpus: {facts.get('cpus')}"


def _git(*arguments: str) -> str:
    try:
        return subprocess.run(["git", *arguments], cwd=_ROOT, capture_output=True, text=True, check=True).stdout.strip()
    except OSError, subprocess.CalledProcessError:
        return ""
