"""One minute of the swarm, two with sick machines, and the short form of `--changes`. `__main__.py` runs others."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import pytest

from .launch import launch, obstacle, replay_hint
from .plan import Plan, changing, choose

pytestmark = [pytest.mark.swarm, pytest.mark.privileged, pytest.mark.nodes, pytest.mark.timeout(600)]

SEED: Final = 21
CHANGES_SEED: Final = 200
SICKNESS_SEED: Final = 1


def test_the_promises_hold_with_everything_on_under_faults(tmp_path: Path) -> None:
    plan = choose(SEED, 60)
    assert all((plan.workers, plan.greylist_s, plan.log_entries, len(plan.filters) == 2)), "choose another seed"
    assert next(plan.steps("maintenance")).action == "replace", "choose another seed"
    assert plan.source == "adopt", "choose another seed"
    check(plan, tmp_path)


@pytest.mark.slow
def test_all_nodes_follow_each_change_of_settings_under_faults(tmp_path: Path) -> None:
    plan = changing(CHANGES_SEED, 40)
    assert plan.source == "init", "choose another seed"
    check(plan, tmp_path)


@pytest.mark.slow
def test_the_promises_hold_with_sick_machines_among_the_faults(tmp_path: Path) -> None:
    plan = choose(SICKNESS_SEED, 120)
    assert "sickness" in plan.lanes
    check(plan, tmp_path)


def check(plan: Plan, tmp_path: Path) -> None:
    if reason := obstacle():
        pytest.skip(reason)
    assert launch(plan, tmp_path) == [], f"logs and ledger: {tmp_path}; again: {replay_hint(plan)}"
