"""SIGHUP in a node of this process: the loop goes on while the settings are read, and the last signal decides."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path

from msgspec import structs

from smtpraft.config import Config
from tests.waiting import LIMIT_S, until

from .test_admin_site import daemon


async def test_a_node_serves_during_a_reload_and_outlives_one_that_fails(tmp_path: Path) -> None:
    async with daemon(tmp_path) as (node, session):
        names = ["first.example", "", "last.example"]
        may_return = threading.Event()

        def reread() -> Config:
            name = names.pop(0)
            assert may_return.wait(LIMIT_S)
            if not name:
                raise RecursionError
            return structs.replace(node.config, smtp=structs.replace(node.config.smtp, hostname=name))

        node._reread = reread
        serving = asyncio.create_task(node._reloads.serve(node._reload))
        node._request_reload()
        await until(lambda: len(names) == 2)
        node._request_reload()
        async with session.get("/livez") as answer:
            assert answer.status == 200
        assert len(names) == 2, "the second reload waits for the first"
        may_return.set()
        await until(lambda: len(names) == 1)
        assert node.smtp.settings.hostname == "first.example"
        node._request_reload()
        await until(lambda: node.smtp.settings.hostname == "last.example")
        serving.cancel()
