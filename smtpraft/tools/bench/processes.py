"""Reads the CPU time, memory and children of processes from /proc. Linux only."""

import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

_TICKS_PER_S: Final = os.sysconf("SC_CLK_TCK")
_MIB: Final = 1 << 20
IDLE_SHARE: Final = 0.15


def cpu_seconds(pid: int, *, dead_children: bool = False) -> float:
    """Return a process's user and system time (10 ms resolution), or 0 if it is gone; optionally add dead children."""
    fields = _stat(pid)
    if fields is None:
        return 0.0
    times = fields[11:15] if dead_children else fields[11:13]  # utime, stime, cutime, cstime (proc_pid_stat(5))
    return sum(map(int, times)) / _TICKS_PER_S


def tree_seconds(pid: int) -> float:
    """Return the CPU time of a process and all its descendants, living or dead."""
    return sum(cpu_seconds(each, dead_children=True) for each in process_tree(pid))


def main_thread_seconds(pid: int) -> float:
    """Return the user and system time of a process's first thread, or 0 if it is gone."""
    fields = _stat(f"{pid}/task/{pid}")
    return 0.0 if fields is None else sum(map(int, fields[11:13])) / _TICKS_PER_S


class CoreMeter:
    """Measures how busy the machine's cores are from now on, whichever process uses them."""

    def __init__(self) -> None:
        self._before = _cpu_times()

    def busy_percent(self) -> float:
        """Return the share of all cores' time that was not idle. A wait for the disk is idle time."""
        spent = [now - then for now, then in zip(_cpu_times(), self._before, strict=True)]
        return 100 * (1 - (spent[3] + spent[4]) / max(1, sum(spent)))  # idle, iowait (proc_stat(5))


def busy_share(seconds: float) -> float:
    """Return the fraction of all CPU time that is not idle during the next `seconds`."""
    cores = CoreMeter()
    time.sleep(seconds)
    return cores.busy_percent() / 100


def wait_idle(seconds: float = 5.0) -> None:
    """Wait up to `seconds` for the machine to go idle. A newly started node is busy filling segments with zeros."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline and busy_share(0.3) > IDLE_SHARE:
        pass


def process_tree(pid: int) -> dict[int, str]:
    """Return the names of a process and all its descendants, by pid."""
    parents: dict[int, tuple[int, str]] = {}
    for entry in os.scandir("/proc"):
        if entry.name.isdecimal() and (fields := _stat(int(entry.name))) is not None:
            parents[int(entry.name)] = (int(fields[1]), fields[-1])
    found = {pid: parents[pid][1]} if pid in parents else {}
    while more := {child: name for child, (parent, name) in parents.items() if parent in found and child not in found}:
        found |= more
    return found


def memory_mib(pid: int) -> tuple[float, float]:
    """Return a process's total and anonymous resident memory, in MiB."""
    sizes = dict(_memory_lines(pid))
    return sizes["VmRSS"], sizes["RssAnon"]


def disk_mib(directory: Path) -> float:
    """Return the disk space allocated to the files below `directory`, in MiB."""
    return sum(path.lstat().st_blocks * 512 for path in directory.rglob("*") if path.is_file()) / _MIB


def _cpu_times() -> list[int]:
    return [int(field) for field in Path("/proc/stat").read_text().split("\n", 1)[0].split()[1:9]]


def _stat(pid: int | str) -> list[str] | None:
    """Return the fields of /proc/PID/stat that follow the name, with the name appended; None if the process is gone."""
    try:
        text = Path(f"/proc/{pid}/stat").read_text()
    except FileNotFoundError, ProcessLookupError:
        return None
    name, _, rest = text.partition("(")[2].rpartition(")")  # a name may hold parentheses and spaces
    return [*rest.split(), name]


def _memory_lines(pid: int) -> Iterator[tuple[str, float]]:
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        name, _, value = line.partition(":")
        if value.endswith(" kB"):
            yield name, int(value.split()[0]) * 1024 / _MIB
