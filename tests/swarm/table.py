"""Each sickness on the leader and on a follower of three real nodes, with default timeouts and no operator. Needs root.

Prints a table of the seconds until the sound nodes accept mail, until accepted mail arrives, and until `status` names
the sick node. Exits with 1 if a row breaks a rule of the swarm, misses a target, or names the wrong cause.
"""

from __future__ import annotations

import argparse
import dataclasses
import math
import re
import shutil
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from . import recovery
from .launch import launch, obstacle, read_ledger
from .ledger import ARRIVAL_S_MAX, Ledger
from .plan import ROLES, SICKNESSES, Plan, trial

ACCEPTANCE_S_MAX: Final = 5.0
CAUSES: Final = {
    "stale page": "database",
    "flipped page": "database",
    "misdirected page": "database",
    "hung disk": "disk",
    "hung database": "database|disk",
    "small MTU": "link|network|packets|appends",
    "slow link": "link|network|missing",
    "one-way link": "link|network|missing",
    "no way out": "cannot reach",
    "no resolver": "cannot reach|resolver|name server",
    "starved": "processor|CPU",
}
"""By sickness, a pattern for the headline of each sound node."""
_HEAD: Final = "| Sickness | On | Accepted | Arrived | Named | Headline |\n|---|---|---|---|---|---|"
_SHOWN_MAX: Final = 8


@dataclass(frozen=True, slots=True)
class Row:
    """The longest times of any sound node, in seconds."""

    accepted_s: float
    arrived_s: float
    named_s: float
    headline: str
    wrong_causes: list[str]


def row_of(ledger: Ledger) -> Row:
    (sickness,) = ledger.sicknesses
    sound = recovery.sound_nodes(ledger, sickness)
    looks = [recovery.last_look(sickness, node) for node in sound]
    is_named = all(recovery.names(look, sickness.node) for look in looks)
    return Row(
        max(recovery.acceptance_s(ledger, sickness, node) for node in sound),
        recovery.arrival_s(ledger, sickness),
        max(recovery.unnamed_s(sickness, node) for node in sound) if is_named else math.inf,
        looks[0].headline,
        [
            f"wrong cause: {sickness.node} is sick, and {look.node} says {look.headline!r}"
            for look in looks
            if sickness.node not in look.headline or not re.search(CAUSES[sickness.kind], look.headline)
        ],
    )


def faults_of(plan: Plan, directory: Path, *, judges_times: bool) -> tuple[Row | None, list[str]]:
    """Run a trial. Return its row, if it came that far, and all that was wrong."""
    found = launch(plan if judges_times else dataclasses.replace(plan, patience_s=plan.arrival_s_max), directory)
    ledger = read_ledger(directory)
    if ledger is None or not ledger.sicknesses:
        return None, found
    row = row_of(ledger)
    if judges_times and row.accepted_s > ACCEPTANCE_S_MAX:
        found.append(f"missed target: the sound nodes accept mail after {_seconds(row.accepted_s)}")
    return row, found + row.wrong_causes


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.swarm.table", description=__doc__)
    parser.add_argument("kinds", nargs="*", metavar="KIND", help=f"any of: {', '.join(SICKNESSES)} (all)")
    parser.add_argument("--on", choices=ROLES, help="the sick node (both in turn)")
    parser.add_argument("--limit", type=float, default=ARRIVAL_S_MAX, help="seconds to wait for mail (%(default)g)")
    parser.add_argument("--jobs", type=int, default=1, help="clusters at a time (1)")
    parser.add_argument("--keep", action="store_true", help="keep logs and ledger of a row that passes, too")
    options = parser.parse_args()
    if unknown := set(options.kinds) - set(SICKNESSES):
        parser.error(f"unknown: {', '.join(sorted(unknown))}; choose from: {', '.join(SICKNESSES)}")
    if options.jobs < 1 or options.limit <= 0:
        parser.error("--jobs and --limit take positive numbers")
    if reason := obstacle():
        parser.error(reason)

    def run(plan: Plan) -> tuple[str, bool]:
        directory = Path(tempfile.mkdtemp(prefix="swarm-table-"))
        row, found = faults_of(dataclasses.replace(plan, arrival_s_max=options.limit), directory, judges_times=True)
        cells = [*map(_seconds, (row.accepted_s, row.arrived_s, row.named_s)), row.headline] if row else 4 * ["?"]
        line = f"| {' | '.join([plan.trial, plan.victim, *cells])} |"
        print(line, *found[:_SHOWN_MAX], sep="\n    ", flush=True)
        if found or options.keep:
            print(f"    {len(found)} faults; logs and ledger are in {directory}", flush=True)
        else:
            shutil.rmtree(directory)
        return line, not found

    roles = [options.on] if options.on else ROLES
    with ThreadPoolExecutor(options.jobs) as pool:
        results = list(pool.map(run, [trial(kind, role) for kind in options.kinds or SICKNESSES for role in roles]))
    print("", _HEAD, *(line for line, _ in results), "", sep="\n")
    passed = sum(has_passed for _, has_passed in results)
    print(f"{passed} of {len(results)} rows passed")
    return int(passed < len(results))


def _seconds(value_s: float) -> str:
    return f"{value_s:.1f} s" if value_s < math.inf else "never"


if __name__ == "__main__":
    sys.exit(main())
