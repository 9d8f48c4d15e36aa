"""A message that crashes or freezes the node that delivers it, in the simulator (rule M9)."""

from __future__ import annotations

import pytest

from smtpraft.delivery.poison.guard import PoisonGuard
from smtpraft.simulator.campaign import RunSpec, run_spec


def poison_run(seed: int, nodes: int = 3):
    return run_spec(RunSpec(seed, nodes=nodes, seconds=2, only=frozenset({"mail", "poison"})))[1]


@pytest.mark.parametrize(("seed", "nodes"), [(0, 3), (1, 3), (2, 3), (3, 5)])
def test_poison_costs_one_restart(seed: int, nodes: int) -> None:
    day = poison_run(seed, nodes)
    assert not day.failed, f"{day.rule}: {day.text}"
    assert day.faults["poison"] == 1


@pytest.mark.parametrize("seed", [0, 1, 2])
def test_without_rehearsals_it_goes_from_node_to_node(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PoisonGuard, "intercepts", lambda *_: False)
    assert poison_run(seed).rule == "M9"
