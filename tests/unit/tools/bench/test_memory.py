"""How the memory benchmark judges its figures."""

from __future__ import annotations

import pytest

from benches.system.memory.__main__ import steady_verdict, texts_verdict
from smtpraft.tools.bench.figures import Figures

TEXTS = {"charged_mb": 512, "sockets_mb": 100, "kills": 0, "overruns": 0, "restarts": 0, "arrived_percent": 100}


@pytest.mark.parametrize(("last_mb", "is_met"), [(204.9, True), (205.0, False)])
def test_the_node_that_grows_most_in_the_second_half_counts(last_mb: float, is_met: bool) -> None:
    level = [80.0, 100.0, 150.0, 180.0, 190.0, *[200.0] * 6]
    values = {"messages": list(range(0, 1100, 100)), "node-1.all_mb": level, "node-2.all_mb": [*level[:-1], last_mb]}
    assert steady_verdict(Figures(values=values)).is_met == is_met


@pytest.mark.parametrize(
    "change", [{}, {"charged_mb": 513}, {"kills": 1}, {"overruns": 1}, {"restarts": 1}, {"arrived_percent": 99.9}]
)
def test_the_texts_must_all_arrive_within_the_limit_and_without_a_kill(change: dict[str, float]) -> None:
    figures = Figures(values={name: [value] for name, value in (TEXTS | change).items()})
    assert texts_verdict(1000, figures).is_met == (not change)
