"""Nodes whose cluster time a test moves on. Their timeouts and leases keep the real clock.

As a program, this is `smtpraft`, with the path of the clock's file as the first argument.
"""

from __future__ import annotations

import mmap
import runpy
import sys
from pathlib import Path

DAY_S = 86_400


class FastTime:
    """The days that have passed, in one byte that all nodes share."""

    def __init__(self, path: Path) -> None:
        self.program = (sys.executable, "-P", __file__, str(path))
        with path.open("a+b") as file:
            file.truncate(1)
            self._shared = mmap.mmap(file.fileno(), 1)

    @property
    def days(self) -> int:
        return self._shared[0]

    def pass_days(self, count: int) -> None:
        self._shared[0] += count


def _serve(time: FastTime) -> None:
    from smtpraft.cluster.base.clock import passed_s
    from smtpraft.cluster.base.timekeeping import Timekeeper
    from smtpraft.cluster.upkeep import erasure
    from smtpraft.spool.history import keeper
    from smtpraft.spool.machine import SpoolMachine

    def give_clock(kind: type, parameter: str) -> None:
        init, clock = kind.__init__, {parameter: lambda: passed_s() + time.days * DAY_S}
        kind.__init__ = lambda *arguments, **named: init(*arguments, **named | clock)

    give_clock(Timekeeper, "passed")
    give_clock(SpoolMachine, "monotonic")
    erasure.CHECK_EVERY_S = keeper.UPKEEP_S = 0.1
    runpy.run_module("smtpraft", run_name="__main__")


if __name__ == "__main__":
    _serve(FastTime(Path(sys.argv.pop(1))))
