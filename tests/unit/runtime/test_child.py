"""What a child's main task does when a background task fails, and the open calls of its link."""

from __future__ import annotations

import asyncio
import logging

import pytest

from smtpraft.runtime.child import TaskFailed, supervised
from smtpraft.runtime.link import OpenCalls
from smtpraft.runtime.tasks import Tasks


@pytest.mark.parametrize("vital", [True, False])
async def test_a_failed_task_ends_the_child_after_its_cleanup(vital: bool) -> None:
    cleaned = []

    async def bug() -> None:
        raise ZeroDivisionError

    async def main() -> None:
        tasks = Tasks(logging.getLogger(__name__), vital=vital)
        tasks.start(bug(), "first")
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.wait([tasks.start(bug(), "second")])
            cleaned.append(True)

    with pytest.raises(TaskFailed, match="first"):
        await asyncio.create_task(supervised(main))
    assert cleaned


async def test_each_call_gets_its_own_reply_or_none_at_the_loss_of_the_link() -> None:
    calls = OpenCalls[str]()
    answered, cancelled, lost = (asyncio.create_task(calls.wait(calls.new_number())) for _ in range(3))
    await asyncio.sleep(0)
    cancelled.cancel()
    calls.answer(2, "too late")
    calls.answer(1, "one")
    calls.fail_all()
    assert (await answered, await lost, await calls.wait(calls.new_number())) == ("one", None, None)
    assert cancelled.cancelled()
