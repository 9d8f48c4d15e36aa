"""Every test runs regularly: it is in CI's fixed part, or has a place in `.ci/rota.toml`."""

from __future__ import annotations

import re
from collections.abc import Mapping

import pytest

from tests import rota
from tests.rota import ROOT, Rota, Slice, matches, workers_in_turn
from tests.suites import COLLECTED, LONGEST_FIRST, suite_of, takes_turns

Tests = Mapping[str, frozenset[str]]

pytestmark = pytest.mark.skipif(not rota.FILE.exists(), reason="not in a tree of the source")


def problems(tests: Tests, plan: Rota) -> list[str]:
    """Return a line for each test that never runs, and for each pattern of the rota that names no test."""
    rest = [test for test, marks in tests.items() if takes_turns(marks)]
    in_slices = {test for test in rest if any(each.has(test) for each in plan.slices)}
    regular = [test for test, marks in tests.items() if suite_of(marks) or test in in_slices]
    found = [
        f"{test} is in neither the fixed part nor a slice"
        for test in rest
        if test not in in_slices and not any(matches(long, test) for long in plan.before_release)
    ]
    found += [
        f"{pattern} names no test outside the fixed part"
        for pattern in (*(pattern for each in plan.slices for pattern in each.tests), *plan.before_release)
        if not any(matches(pattern, test) for test in rest)
    ]
    for long, short in plan.before_release.items():
        if not any(matches(short, test) for test in regular):
            found.append(f"{long} has no short form that runs regularly")
    return found


def test_every_test_is_in_the_fixed_part_or_in_the_rota(pytestconfig: pytest.Config) -> None:
    if pytestconfig.args_source is not pytest.Config.ArgsSource.TESTPATHS:
        pytest.skip("only a part of the tests was collected: make test collects all")
    assert problems(pytestconfig.stash[COLLECTED], rota.read()) == []


def test_a_forgotten_test_a_stale_pattern_and_a_missing_short_form_are_named() -> None:
    slow = frozenset({"slow"})
    tests = {
        "a.py::fixed": frozenset[str](),
        "a.py::swapped": frozenset({"slow", "other_half"}),
        "a.py::sliced[x-1]": slow,
        "a.py::forgotten": frozenset({"ops"}),
        "a.py::long": slow,
        "a.py::endless": slow,
    }
    slices = (Slice("one", tests=("a.py::*-1]", "gone.py")),)
    assert problems(tests, Rota(0, slices, {"a.py::long": "a.py::sliced", "a.py::endless": "a.py::long"})) == [
        "a.py::forgotten is in neither the fixed part nor a slice",
        "gone.py names no test outside the fixed part",
        "a.py::endless has no short form that runs regularly",
    ]


def test_the_slices_take_turns_and_start_over() -> None:
    slices = (Slice("one"), Slice("two"))
    assert [Rota(number, slices, {}).slice().name for number in range(3)] == ["one", "two", "one"]


def test_each_slice_has_a_name_of_its_own_and_runs_targets_that_exist() -> None:
    slices = rota.read().slices
    targets = re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text("utf-8"), re.MULTILINE)
    assert len({each.name for each in slices}) == len(slices)
    assert all(rota.commands(each) for each in slices)
    assert {target for each in slices for target in each.make} <= set(targets)


def test_every_other_fault_file_has_workers_and_the_halves_swap() -> None:
    files = sorted((ROOT / "tests" / "fault").glob("test_*.py"))[:4]
    assert [workers_in_turn(file, 6) for file in files] == [0, 1, 0, 1]
    assert [workers_in_turn(file, 7) for file in files] == [1, 0, 1, 0]


def test_the_files_that_run_first_exist() -> None:
    assert [file for file in LONGEST_FIRST if not (ROOT / file).exists()] == []
