"""A disk thread returns results and errors in order, and outlives callers that have given up."""

import asyncio
import threading

import pytest

from smtpraft.runtime.disk_thread import DiskThread


async def test_a_call_gives_its_result_or_its_error() -> None:
    thread = DiskThread("test")
    assert await thread.run(divmod, 7, 2) == (3, 1)
    with pytest.raises(ZeroDivisionError):
        await thread.run(divmod, 7, 0)
    thread.close()


async def test_a_cancelled_call_is_dropped_unless_it_has_begun() -> None:
    thread, calls = DiskThread("test"), []
    begun, gate = threading.Event(), threading.Event()

    def hang() -> None:
        begun.set()
        assert gate.wait(60)
        calls.append("running")

    running, waiting = thread.run(hang), thread.run(calls.append, "waiting")
    assert await asyncio.to_thread(begun.wait, 60)
    running.cancel()
    waiting.cancel()
    gate.set()
    await thread.run(calls.append, "later")
    assert calls == ["running", "later"]
    thread.close()
