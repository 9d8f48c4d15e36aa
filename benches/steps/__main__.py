"""Prints the calls and bytecodes of one message on three nodes and their child processes, by stage. It needs root."""

import argparse
import sys
from collections.abc import Iterator
from pathlib import Path

from benches.steps import counting, guard
from benches.steps.counting import LONE, Steps
from benches.steps.stages import STAGES, by_stage, stage_of
from smtpraft.tools.bench.suite import BenchFailed


def main() -> int:
    """Count the rows that the command line names."""
    parser = argparse.ArgumentParser(prog="python -m benches.steps", description=__doc__, suggest_on_error=True)
    parser.add_argument("rows", nargs="*", choices=counting.ROWS, metavar="ROW", help=", ".join(counting.ROWS))
    parser.add_argument("--functions", action="store_true", help="also list each function")
    parser.add_argument(
        "--tree", type=Path, default=counting.THIS_TREE, help="count the compiled package of this clone"
    )
    load = parser.add_mutually_exclusive_group()
    load.add_argument("--rate", type=_rate, default=counting.RATE, help="messages a second (default: %(default).0f)")
    load.add_argument("--lone", action="store_const", const=LONE, dest="rate", help="one message at a time")
    load.add_argument("--record", action="store_true", help="like --lone; save the counts that the tests compare with")
    arguments = parser.parse_args()
    if arguments.record and (arguments.rows or arguments.tree != counting.THIS_TREE):
        parser.error("--record takes no rows and no --tree")
    rate = LONE if arguments.record else arguments.rate
    try:
        found = counting.count(list(dict.fromkeys(arguments.rows or guard.ROWS)), rate, arguments.tree)
    except BenchFailed as error:
        print(error, file=sys.stderr)
        return 1
    if arguments.record:
        guard.record(found)
    print(_load(rate), "", *_table(found), sep="\n")
    for row, steps in found.items() if arguments.functions else ():
        print(f"\n{row}: stage, function, calls, bytecodes", *_functions(steps), sep="\n")
    return 0


def _rate(text: str) -> float:
    if not 10 <= (rate := float(text)) <= 1000:
        raise argparse.ArgumentTypeError("must be between 10 and 1000")
    return rate


def _load(rate: float) -> str:
    if rate == LONE:
        return f"Calls / bytecodes of a lone message of 20 KB: the lower quartile of {counting.LONE_MESSAGES}."
    return (
        f"Calls / bytecodes of one message: the mean of {counting.MESSAGES}, offered evenly at {rate:.0f} a second by "
        "the nodes' clock.\nThe stages with * also work for batches and timers."
    )


def _table(found: dict[str, Steps]) -> Iterator[str]:
    columns = [(by_stage(steps.calls), by_stage(steps.bytecodes)) for steps in found.values()]
    yield _line("stage", list(found))
    yield "|" + "-" * 20 + "|" + ("-" * 15 + ":|") * len(found)
    for stage in STAGES:
        if any(bytecodes[stage] >= 1 for _, bytecodes in columns):
            yield _line(stage, [_cell(calls[stage], bytecodes[stage]) for calls, bytecodes in columns])
    yield _line("all", [_cell(sum(calls.values()), sum(bytecodes.values())) for calls, bytecodes in columns])


def _line(title: str, cells: list[str]) -> str:
    return f"| {title:18} |" + "".join(f" {cell:>14} |" for cell in cells)


def _cell(calls: float, bytecodes: float) -> str:
    return f"{calls:,.0f} / {bytecodes:6,.0f}"


def _functions(steps: Steps) -> list[str]:
    """Return a line for each function with at least one bytecode, in an order that suits `diff`."""
    return sorted(
        f"{stage_of(function):20}{function:84}{steps.calls[function]:8.1f}{bytecodes:8.1f}"
        for function, bytecodes in steps.bytecodes.items()
        if bytecodes >= 1
    )


if __name__ == "__main__":
    sys.exit(main())
