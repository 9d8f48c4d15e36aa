"""One minute of the swarm. `python -m tests.swarm` runs other seeds, and for longer."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import pytest

from .launch import launch, obstacle, replay_hint
from .plan import choose

pytestmark = [pytest.mark.swarm, pytest.mark.privileged, pytest.mark.nodes, pytest.mark.timeout(600)]

SEED: Final = 21


def test_the_promises_hold_with_everything_on_under_faults(tmp_path: Path) -> None:
    if reason := obstacle():
        pytest.skip(reason)
    plan = choose(SEED, 60)
    assert all((plan.workers, plan.greylist_s, plan.log_entries, len(plan.filters) == 2)), "choose another seed"
    assert next(plan.steps("maintenance")).action == "replace", "choose another seed"
    assert launch(plan, tmp_path) == [], f"logs and ledger: {tmp_path}; again: {replay_hint(plan)}"
