"""Fuzz what reads strangers' bytes: compare the compiled and the plain half, and search each parser for slow inputs."""

import argparse
import re
import secrets
import sys
import time
from collections.abc import Sequence
from concurrent.futures import Executor, ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from random import Random
from typing import Final

from tests.rig.growth import TEXT, Parser, Result, search, shapes

from . import senders
from .parsers import PARSERS
from .subjects import SUBJECTS, run

PROCESSES: Final = 2
HOLDS: Final = {f"hold-{name}": surface for name, surface in senders.SURFACES.items()}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz", description=__doc__)
    parser.add_argument("--inputs", type=int, default=1_000_000, help="of all subjects together (default: 1,000,000)")
    parser.add_argument("--shapes", type=int, default=100, help="random shapes for each parser (default: 100)")
    parser.add_argument("--seed", type=int, default=None, help="default: a fresh one, which is printed")
    parser.add_argument(
        "--only",
        nargs="+",
        choices=[*SUBJECTS, "slow", *PARSERS, "holds", *HOLDS],
        help="subjects, parsers or parts of the sender checks; slow: all parsers; holds: all those parts",
    )
    arguments = parser.parse_args()
    seed = secrets.randbits(32) if arguments.seed is None else arguments.seed
    only = arguments.only or [*SUBJECTS, "slow", "holds"]
    print(f"fuzz: seed {seed}", flush=True)
    # Only a forked child has the functions of a package's `__main__`.
    with ProcessPoolExecutor(PROCESSES, get_context("fork")) as pool:
        if subjects := [name for name in SUBJECTS if name in only]:
            _compare(pool, subjects, seed, arguments.inputs)
        if parsers := [name for name in PARSERS if name in only or "slow" in only]:
            _search(pool, parsers, seed, arguments.shapes)
        if surfaces := [name for name in HOLDS if name in only or "holds" in only]:
            _search_holds(pool, surfaces, seed, arguments.shapes)


def _compare(pool: Executor, subjects: Sequence[str], seed: int, total: int) -> None:
    counts = [(total + place) // len(subjects) for place in range(len(subjects))]
    for line in pool.map(partial(_compare_one, seed), subjects, counts):
        print(line, flush=True)
    print(f"fuzz: {total} inputs, no difference")


def _compare_one(seed: int, subject: str, inputs: int) -> str:
    began = time.monotonic()
    for _ in run(subject, seed, inputs):
        pass
    return f"fuzz: {subject}: {inputs} inputs, no difference, {time.monotonic() - began:.0f} s"


def _search_one(seed: int, mixed: int, name: str) -> Result:
    return search(PARSERS[name], shapes(PARSERS[name], Random(f"{name}/{seed}"), mixed))


def _search(pool: Executor, names: Sequence[str], seed: int, mixed: int) -> None:
    planted = Parser(re.compile(rb" +;").search, 5000, (TEXT,), (b"a", b" "))  # starts anew at each blank
    if not search(planted, shapes(planted, Random(seed), 0)).findings:
        sys.exit("fuzz: the search misses a planted quadratic parser: this machine's clock is too coarse for it")
    findings = 0
    for name, result in zip(names, pool.map(partial(_search_one, seed, mixed), names), strict=True):
        parser = PARSERS[name]
        (seconds, slowest), (memory_bytes, largest) = result.slowest, result.largest
        print(f"fuzz: {name}: {result.shapes} shapes of {parser.size_bytes} bytes, {len(result.findings)} findings")
        print(f"    slowest: {seconds * 1000:.2f} ms, {slowest}")
        print(f"    largest: {memory_bytes // 1024} KiB, {largest}", flush=True)
        if result.steps:
            print(f"    {len(result.steps)} steps, such as: {result.steps[0]}")
        for finding in result.findings:
            print(f"    FINDING: {finding}", flush=True)
        findings += len(result.findings)
    if findings:
        sys.exit(f"fuzz: {findings} inputs whose cost grows faster than their size")
    print(f"fuzz: {len(names)} parsers, no slow input")


def _holds_of_one(seed: int, mixed: int, name: str) -> senders.Holds:
    return senders.search(HOLDS[name], Random(f"{name}/{seed}"), mixed)


def _search_holds(pool: Executor, names: Sequence[str], seed: int, mixed: int) -> None:
    findings = 0
    for name, holds in zip(names, pool.map(partial(_holds_of_one, seed, mixed), names), strict=True):
        print(f"fuzz: {name}: {holds.count} messages, {len(holds.findings)} findings")
        print(f"    longest: {holds.longest[0] * 1000:.2f} ms, {holds.longest[1]}", flush=True)
        for seconds, what in holds.findings:
            print(f"    FINDING: {seconds * 1000:.2f} ms, {what}", flush=True)
        findings += len(holds.findings)
    if findings:
        sys.exit(f"fuzz: {findings} messages hold the loop for over {senders.HOLD_S_MAX * 1000:g} ms")
    print("fuzz: no message holds the loop in the sender checks")


if __name__ == "__main__":
    main()
