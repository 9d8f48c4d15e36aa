"""Machines on one network, each with its own files, on which the manual's commands run unchanged."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import pytest

from tests.rig.programs import needed

SCRIPT: Final = Path(__file__).with_name("network.sh")
START_S: Final = 60.0
RUN_S: Final = 180.0  # a page promises no time, only that it ends


class Network:
    """Machines 1 to `count`, at 10.0.0.1 and so on; /backup is the same on all."""

    def __init__(self, first: int, directory: Path, count: int) -> None:
        self._first = first
        self._directory = directory
        self.count = count

    def run(self, number: int, script: str) -> str:
        """Run commands on a machine, as root; return what they printed. The first that fails ends them."""
        own = (self._directory / f"{number}.pid").read_text().strip()
        inside = ["nsenter", "-t", str(self._first), "-m", "-n", "-p", "--", "nsenter", f"--net=/proc/{own}/ns/net"]
        path = f"PATH=/root/bin:{Path(sys.executable).parent}:/usr/sbin:/usr/bin:/sbin:/bin"
        there = ["chroot", f"{self._directory}/memory/{number}/root", "env", "-i", "HOME=/root", path]
        done = subprocess.run(
            [*inside, *there, "bash", "-eu", "-x", "-o", "pipefail", "-c", script],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=RUN_S,
            check=False,
        )
        assert done.returncode == 0, f"machine {number}: exit status {done.returncode}\n{done.stdout[-4000:]}"
        return done.stdout


@contextmanager
def network(directory: Path, count: int) -> Iterator[Network]:
    """Start them; end all that runs on them."""
    if os.geteuid() != 0:
        pytest.skip("machines of its own take root")
    needed("ip", "iproute2")
    command = [needed("unshare", "util-linux"), "--pid", "--fork", "--kill-child", "--mount", "--net"]
    log = directory / "network.log"
    command += ["sh", str(SCRIPT), str(directory), str(count), str(SCRIPT.parents[2])]
    with log.open("wb") as file:
        process = subprocess.Popen(command, stdout=file, stderr=file)
    try:
        deadline = time.monotonic() + START_S
        while not (directory / "ready").exists():
            if process.poll() is not None or time.monotonic() > deadline:
                words = log.read_text()
                if "permitted" in words or "denied" in words:
                    pytest.skip(f"this machine lets no others be made in it: {words.splitlines()[-1]}")
                raise AssertionError(words)
            time.sleep(0.1)
        children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
        yield Network(int(children[0]), directory, count)
    finally:
        process.kill()
        process.wait()
