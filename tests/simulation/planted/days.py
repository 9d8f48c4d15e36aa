"""The process of one hunt: `days.py FIRST COUNT SECONDS CPU_S DAY_CPU_S NEEDS`, in the copy that has the bug.

It executes runs until one fails, and prints that one as JSON. It exits with an error if the fast path is unused.
"""

from __future__ import annotations

import json
import resource
import sys
import time
from collections import Counter
from importlib.util import find_spec
from pathlib import Path
from typing import Final

import smtpraft
from smtpraft.cluster.commands import lane
from smtpraft.simulator.campaign import RunSpec, run_spec
from smtpraft.simulator.plan import Plan
from smtpraft.smtp import server
from smtpraft.spool import machine

PROOF: Final = 50
"""Among this many commands or messages, some must have taken the fast path if it is on."""


def check_loaded() -> None:
    """Exit unless the copy and all its compiled parts are imported: the first run may fail before it uses any."""
    if Path(smtpraft.__file__).parents[1] != Path.cwd():
        sys.exit(f"{smtpraft.__file__} is not the copy with the bug")
    loaded = {
        "front": server.Front is not None,
        "lane": lane.COMPILED,
        "round": find_spec("smtpraft.cluster.replication._fastready") is not None,
        "ledger": machine.COMPILED,
    }
    if missing := [part for part, is_there in loaded.items() if not is_there]:
        sys.exit(f"the lane is not on: no compiled {', '.join(missing)}")


def check_used(used: Counter[str], *, commands: int, messages: int) -> None:
    """Exit if the passing runs had work for a compiled part that was never used."""
    work = {"front": messages, "lane": commands, "round": commands, "ledger": commands}
    if idle := [part for part, count in work.items() if count >= PROOF and not used[part]]:
        sys.exit(f"the lane is not on: nothing went through {', '.join(idle)}")


def main() -> None:
    first, count, seconds = map(int, sys.argv[1:4])
    until_s = float(sys.argv[4])
    resource.setrlimit(resource.RLIMIT_CPU, (int(until_s) + int(sys.argv[5]), resource.RLIM_INFINITY))
    check_loaded()
    used: Counter[str] = Counter()
    commands = messages = 0
    found: dict[str, object] = {}
    seed = first
    while seed < first + count and not found and time.process_time() < until_s:
        if Plan.draw(seed, seconds=seconds).faults.issuperset(sys.argv[6].split()):
            _, day = run_spec(RunSpec(seed, seconds=seconds))
            if day.failed:
                found = {"seed": seed, "rule": day.rule, "text": day.text[:2000]}
            else:
                used += day.lane
                commands += day.acknowledged
                messages += day.messages
                check_used(used, commands=commands, messages=messages)
        seed += 1
    print(json.dumps({"seeds": seed, **found}))


if __name__ == "__main__":
    main()
