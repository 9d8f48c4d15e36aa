"""The release before this one, built from the history: what a rolling upgrade comes from."""

from __future__ import annotations

import subprocess
import sys
import tarfile
from pathlib import Path
from typing import Final

import pytest

from .programs import fetching

ROOT: Final = Path(__file__).resolve().parents[2]

PREVIOUS: Final = "4d336be7aa366ea3019a4b8460a6f6879674ac9e"
"""The first release, where there is no tag of one: what is released is a tag, `v…`; then that counts."""


def previous_ref() -> str:
    """Return the commit of the newest release that this tree comes from, else `PREVIOUS`."""
    tag = _git("describe", "--tags", "--match", "v*", "--abbrev=0", "HEAD^")
    return tag.stdout.strip() if tag.returncode == 0 else PREVIOUS


def unpack(ref: str, directory: Path) -> Path:
    """Put the tree of `ref` below `directory`; return where. With SMTPRAFT_PURE=1 it runs as it is.

    Skips the test where there is no history.
    """
    if not (ROOT / ".git").exists():
        pytest.skip("no git history here: no older release can be had")
    if _git("cat-file", "-e", f"{ref}^{{commit}}").returncode:
        pytest.skip(f"{ref} is not in this history (a shallow clone?): git fetch --unshallow")
    source, archive = directory / "source", directory / "source.tar"
    done = _git("archive", "--format=tar", f"--output={archive}", ref)
    assert done.returncode == 0, done.stderr
    with tarfile.open(archive) as tar:
        tar.extraction_filter = getattr(tarfile, "data_filter", None)  # Debian 12's Python 3.11.2 has none
        tar.extractall(source)  # noqa: S202 - our own archive
    return source


def build_previous(directory: Path) -> Path:
    """Build the release before this one below `directory`; return what PYTHONPATH must begin with to run it."""
    source, target = unpack(previous_ref(), directory), directory / "package"
    install = (sys.executable, "-m", "pip", "install", "-q", "--disable-pip-version-check", "--no-deps")
    # Its dependencies are those of today's environment: they are the same, or newer within the same bounds.
    clean = {name: value for name, value in fetching().items() if not name.startswith("SMTPRAFT_")}
    built = subprocess.run(
        [*install, "--target", str(target), str(source)], env=clean, capture_output=True, text=True, check=False
    )
    assert built.returncode == 0, built.stdout[-2000:] + built.stderr[-2000:]
    return target


def _git(*words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["git", "-C", str(ROOT), *words], capture_output=True, text=True, check=False)
