"""The simulator catches bugs that are planted into the real code, one at a time."""

from __future__ import annotations

from importlib.util import find_spec

import pytest

from .planted.bank import BANK
from .planted.bug import Bug
from .planted.hunt import hunt, planted

QUICK = [bug for bug in BANK if bug.quick]

needs_lane = pytest.mark.skipif(
    find_spec("smtpraft.cluster.replication._fastready") is None, reason="the lane is not compiled"
)


def names(bug: Bug) -> str:
    return bug.name


@pytest.mark.parametrize("bug", BANK, ids=names)
def test_a_planted_bug_still_has_a_place_in_the_code(bug: Bug) -> None:
    text = planted(bug)
    assert text != bug.old
    if bug.file.endswith(".py"):
        compile(text, bug.file, "exec")


def test_the_bank_is_large_and_each_bug_is_another_one() -> None:
    assert len(BANK) >= 40
    assert len({bug.name for bug in BANK}) == len(BANK)


@needs_lane
@pytest.mark.parametrize("bug", QUICK, ids=names)
def test_a_planted_bug_is_caught(bug: Bug) -> None:
    catch = hunt(bug, first=1, seeds=20, timeout_s=100)  # Seed 0 costs as much as the next six together.
    assert catch.seed is not None, f"{bug.name}: not seen in 20 seeds"


@needs_lane
@pytest.mark.parametrize(
    ("bug", "reason"),
    [
        (
            Bug("switched off", "compiled.py", "FAST_PATH: Final[bool] = ", "FAST_PATH = False and "),
            "no compiled front, lane",
        ),
        (
            Bug("not used", "cluster/replication/driver.py", "    if module is None:", "    if True:"),
            "nothing went through round",
        ),
    ],
    ids=["switched off", "not used"],
)
def test_a_hunt_without_the_lane_is_an_error(bug: Bug, reason: str) -> None:
    with pytest.raises(RuntimeError, match=f"the lane is not on: {reason}"):
        hunt(bug, first=1, seeds=20)


@needs_lane
@pytest.mark.slow
@pytest.mark.timeout(1900)
@pytest.mark.parametrize("bug", [bug for bug in BANK if not bug.quick], ids=names)
def test_every_planted_bug_is_caught(bug: Bug) -> None:
    """At most 2,000 seeds. The table in `docs/planted-bugs.md` says how many it took."""
    catch = hunt(bug, timeout_s=1800)
    assert catch.seed is not None, f"{bug.name}: not seen"
