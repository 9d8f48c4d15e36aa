"""The steps of a lone message through three real nodes, compared with those in `benches/steps/recorded.json`."""

import pytest

from benches.steps import counting, guard
from benches.steps.stages import by_stage
from smtpraft import fastlog
from tests.rig.programs import missing

pytestmark = [pytest.mark.nodes, pytest.mark.timeout(300)]

ADVICE = "Remove the new steps. If they are needed, run `python -m benches.steps --record`, and say why in the commit."


@pytest.fixture(scope="module")
def counted() -> dict[str, counting.Steps]:
    if not fastlog.COMPILED:
        pytest.skip("the counts are those of the compiled build")
    if reason := counting.why_not():
        missing(reason)
    return counting.count(guard.ROWS, counting.LONE)


@pytest.mark.parametrize("row", guard.ROWS)
def test_no_stage_of_a_message_has_grown(counted: dict[str, counting.Steps], row: str) -> None:
    if lines := guard.complaints(guard.recorded(row), counted[row].bytecodes):
        pytest.fail("\n".join([*lines, ADVICE]), pytrace=False)


@pytest.mark.parametrize("row", guard.ROWS)
def test_each_recorded_stage_is_still_counted(counted: dict[str, counting.Steps], row: str) -> None:
    """A process without the probe would pass the other test."""
    sums = by_stage(counted[row].bytecodes)
    recorded = [stage for stage, count in by_stage(guard.recorded(row)).items() if count >= guard.GROWTH_MIN_BYTECODES]
    lost = [stage for stage in recorded if not sums[stage]]
    assert not lost, "If these stages are gone, run `python -m benches.steps --record`."
