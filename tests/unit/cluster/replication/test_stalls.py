from __future__ import annotations

import pytest

from smtpraft.cluster.network.progress import Cause, ProgressReport
from smtpraft.cluster.replication.stalls import are_half_well


@pytest.mark.parametrize(
    ("well", "slow", "is_judged"),
    [(0, 0, False), (1, 0, True), (0, 2, False), (1, 1, True), (1, 2, False), (1, 3, False), (2, 2, True)],
)
def test_a_starved_node_is_judged_only_if_half_of_the_others_have_no_pauses(well, slow, is_judged):
    assert are_half_well([ProgressReport()] * well + [ProgressReport(is_slow=True)] * slow) is is_judged


@pytest.mark.parametrize("cause", [Cause.LINK, Cause.CPU])
def test_a_node_that_is_idle_because_it_is_stalled_is_no_measure_for_the_busy_ones(cause):
    assert not are_half_well([ProgressReport(cause=cause), ProgressReport(is_slow=True)])
    assert are_half_well([ProgressReport(cause=cause), ProgressReport()])
