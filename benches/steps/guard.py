"""Finds the stages of a lone message that take more bytecodes than is recorded, and the functions that have grown.

Only the stages that do not depend on batches and timers are guarded.
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from benches.steps.counting import Steps
from benches.steps.stages import by_stage, depends_on_load, stage_of

ROWS: Final = ("domain", "mx", "relay", "http")
RECORD: Final = Path(__file__).with_name("recorded.json")
GROWTH_MAX: Final = 0.05
GROWTH_MIN_BYTECODES: Final = 20  # about one short call: a stage that a row hardly uses may grow by so much
_FUNCTIONS_SHOWN: Final = 8

type Bytecodes = Mapping[str, float]
"""Of one message, by `FILE:FUNCTION`."""


def record(found: Mapping[str, Steps]) -> None:
    """Save the bytecodes of the guarded functions, by row."""
    rows = {
        row: {name: round(count) for name, count in steps.bytecodes.items() if not depends_on_load(stage_of(name))}
        for row, steps in found.items()
    }
    RECORD.write_text(json.dumps(rows, indent=1, sort_keys=True) + "\n")


def recorded(row: str) -> Bytecodes:
    """Return what `record` has saved for a row."""
    return dict(json.loads(RECORD.read_text())[row])


def complaints(before: Bytecodes, now: Bytecodes) -> list[str]:
    """Return a line for each guarded stage that has grown too much, followed by its functions that have grown most."""
    lines = []
    sums_before, sums_now = by_stage(before), by_stage(now)
    for stage, count in sums_now.items():
        old = sums_before[stage]
        if depends_on_load(stage) or count - old < max(GROWTH_MAX * old, GROWTH_MIN_BYTECODES):
            continue
        lines.append(f'"{stage}" has grown from {old:.0f} to {count:.0f} bytecodes:')
        growth = {name: now[name] - before.get(name, 0) for name in now if stage_of(name) == stage}
        largest = sorted(growth, key=growth.__getitem__, reverse=True)[:_FUNCTIONS_SHOWN]
        lines += [f"{growth[name]:+8.0f} {name}" for name in largest if growth[name] > 0]
    return lines
