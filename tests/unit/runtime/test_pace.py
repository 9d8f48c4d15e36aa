"""`Pacer` spreads work over turns of the loop. The clock counts the steps, so no test depends on time."""

import asyncio

import pytest

from smtpraft.runtime.pace import STEP_S_MAX, Pacer, Steps
from smtpraft.runtime.turns import PASS_S, TURN_S, LoopBudget


class Work:
    """Steps that each take 0.3 turns."""

    def __init__(self) -> None:
        self.count = 0
        self.turns = LoopBudget()
        self.turns.start(asyncio.get_running_loop(), lambda: self.count * 0.3 * TURN_S)

    def steps(self, count: int) -> Steps[int]:
        for _ in range(count):
            self.count += 1
            yield
        return count


async def test_work_that_fits_into_the_turn_does_not_wait() -> None:
    work = Work()
    assert asyncio.create_task(Pacer(work.turns).run(work.steps(3)), eager_start=True).result() == 3


async def test_the_tasks_of_one_pace_get_one_turn_in_a_pass() -> None:
    work = Work()
    pace = Pacer(work.turns)

    async def run() -> int:
        await pace.step()
        return await pace.run(work.steps(50))

    tasks = asyncio.gather(*(run() for _ in range(10)))
    while not tasks.done():
        before = work.count
        await asyncio.sleep(0)
        assert work.count - before <= 4
    assert tasks.result() == [50] * 10


async def test_the_slowest_steps_of_many_pacers_fit_into_a_pass() -> None:
    steps, turns = [], LoopBudget()
    turns.start(asyncio.get_running_loop(), lambda: 1 + len(steps) * STEP_S_MAX)

    async def run(pace: Pacer) -> None:
        for _ in range(3):
            await pace.step()
            steps.append(pace)

    tasks = asyncio.gather(*(run(Pacer(turns)) for _ in range(20)))
    while not tasks.done():
        before = len(steps)
        await asyncio.sleep(0)
        assert (len(steps) - before) * STEP_S_MAX <= PASS_S
    assert len(steps) == 60


@pytest.mark.virtual_time
async def test_work_ends_at_its_time_limit() -> None:
    work = Work()
    pace = Pacer(work.turns, 5)
    await pace.run(work.steps(10))
    await asyncio.sleep(6)
    with pytest.raises(TimeoutError):
        await pace.run(work.steps(10))
