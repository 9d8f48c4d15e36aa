"""What a reload may change, and what has to wait for a restart."""

from __future__ import annotations

import asyncio

import msgspec

from smtpraft.config import Config, LogSettings, SmtpSettings
from smtpraft.node.reload import Reloads, compare


def test_a_change_is_split_into_what_is_live_and_what_waits() -> None:
    wanted = Config(smtp=SmtpSettings(max_recipients=200, listen=["127.0.0.1:26"]), log=LogSettings(level="debug"))
    change = compare(Config(), wanted)
    assert set(change.live) == {"smtp.max_recipients", "log.level"}
    assert change.waiting == ("smtp.listen",)
    assert change.merged == msgspec.structs.replace(wanted, smtp=SmtpSettings(max_recipients=200))
    assert compare(change.merged, wanted).live == (), "what waits is said again at the next reload, and changes nothing"


async def test_requests_during_a_reload_are_served_by_one_that_begins_after_it() -> None:
    reloads = Reloads()
    began: asyncio.Queue[asyncio.Event] = asyncio.Queue()

    async def reload() -> None:
        may_end = asyncio.Event()
        began.put_nowait(may_end)
        await may_end.wait()

    async def nothing_begins() -> bool:
        for _ in range(5):
            await asyncio.sleep(0)
        return began.empty()

    serving = asyncio.create_task(reloads.serve(reload))
    reloads.request()
    first = await began.get()
    reloads.request()
    reloads.request()
    assert await nothing_begins()
    assert reloads.is_wanted
    first.set()
    (await began.get()).set()
    assert await nothing_begins()
    assert not reloads.is_wanted
    serving.cancel()
