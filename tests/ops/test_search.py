"""The search and the queue's filters beside a node of an earlier release."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from smtpraft.client.exits import Exit
from smtpraft.spool.history.keeper import TURNED_OFF
from smtpraft.spool.history.search import NO_SUBDOMAINS
from smtpraft.tools.demo.nodes import DemoNode
from tests.rig.cluster.commands import run
from tests.rig.cluster.nodes import PATIENT, Stage
from tests.rig.cluster.previous import RELEASES, launch_previous, unbuilt, wait_level
from tests.rig.cluster.search import search, send_with_id
from tests.rig.waiting import until

pytestmark = [pytest.mark.ops, pytest.mark.timeout(180)]


async def test_an_older_node_is_named_and_is_never_asked_to_ignore_a_filter(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    release = unbuilt("d13857e", tmp_path_factory)
    settings = {**PATIENT, "DELIVERY__RETRY_S": "[3600]"}
    async with Stage(tmp_path, start=False, settings=settings) as stage:
        old, *new = stage.cluster.nodes
        await stage.witness.close()  # so that mail waits
        old.start(os.environ | release | {f"SMTPRAFT_{name}": value for name, value in settings.items()})
        for node in new:
            stage.cluster.launch(node)
        for node in (old, *new):
            await stage.cluster.wait_ready(node)
        ids = [
            (await send_with_id(node, "ann@example.org", "bob@example.net", "<1@a>")).split()[-1]
            for node in (old, new[0])
        ]

        async def are_deferred() -> bool:
            return len(await search(stage, new[1], "state=deferred")) == 2

        await until(are_deferred, "the first attempts")
        page = json.loads(await stage.cluster.ask(new[1], "/v1/search?recipient=bob@example.net"))
        assert ([result["id"] for result in page["results"]], page["unanswered"]) == (ids[::-1], [old.id])
        assert [step["what"] for step in page["results"][1]["steps"]] == ["accepted", "deferred", "next"]

        for command in (("list",), ("delete",), ("delete", "--dry-run")):
            status, out, errors = await run(old, "queue", *command, "--sender", "eve@example.com")
            assert (status, out, "upgrade that node" in errors) == (Exit.UNAVAILABLE, "", True)
        assert (await run(old, "queue", "delete", "ALL", "--dry-run"))[1].endswith("would apply to 2 messages\n")
        assert (await run(old, "trace", ids[0]))[0] == Exit.OK
        assert await are_deferred()


async def test_a_node_that_knows_no_logins_or_clients_adds_no_wrong_results(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    release = unbuilt("69cfb317", tmp_path_factory)
    settings = {**PATIENT, "DELIVERY__RETRY_S": "[3600]", "SMTP__LOCAL_DOMAINS": '["example.org"]'}
    async with Stage(tmp_path, start=False, settings=settings) as stage:
        old, *new = stage.cluster.nodes
        stage.witness.arrived = lambda *_: None  # this mail is not in the journal
        old.start(os.environ | release | {f"SMTPRAFT_{name}": value for name, value in settings.items()})
        stage.cluster.launch(new[0], HISTORY__KEEP_S="0")  # it gets each story from the others
        stage.cluster.launch(new[1])
        for node in (old, *new):
            await stage.cluster.wait_ready(node)
        message = (await send_with_id(old, '"eve"@example.com', "bob+x@demo.example", "<1@a>")).split()[-1]

        async def found(node: DemoNode, query: str) -> list[str]:
            return [result["id"] for result in await search(stage, node, f"{query}&state=delivered")]

        await until(lambda: found(new[0], "q=bob@demo.example"), "the delivery")
        assert await found(new[0], "client=127.0.0.0/8") == await found(old, "sender=eve@example.com") == [message]
        assert await found(new[0], "client=192.0.2.0/24") == await found(new[1], "user=eve@example.com") == []
        status, out, errors = await run(old, "trace", "--user", "eve@example.com")
        assert (status, out, "upgrade that node" in errors) == (Exit.UNAVAILABLE, "", True)
        assert (await run(new[0], "user", "add", "ann@example.org", "--no-password"))[0] == Exit.OK
        for node in (old, new[0]):
            status, _, errors = await run(node, "user", "disable", "ann@example.org")
            assert (status, "older release" in errors) == (Exit.TEMPFAIL, True)


async def test_subdomains_are_searched_during_an_upgrade_and_the_way_back_stays_open(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """One node keeps the level down, and has no history. The other is upgraded, taken back, and upgraded again."""
    release = unbuilt("fff210f0", tmp_path_factory)
    settings = {"SMTP__RELAY_NETWORKS": '["127.0.0.1/32"]'}
    async with Stage(tmp_path, count=2, start=False, settings=PATIENT | settings) as stage:
        stage.witness.arrived = lambda *_: None  # this mail is not in the journal
        cluster = stage.cluster
        old, changing = cluster.nodes
        launch_previous(old, release, HISTORY__KEEP_S="0", **settings)
        senders: list[str] = []

        async def found(query: str) -> list[str]:
            return [result["sender"] for result in await search(stage, changing, query)]

        async def are_delivered() -> bool:
            return await found("recipient=bob@demo.example&state=delivered") == senders

        for turn, is_new in enumerate((False, True, False, True)):
            if is_new:
                cluster.launch(changing)
            else:
                launch_previous(changing, release, **settings)
            for node in cluster.nodes:
                await cluster.wait_ready(node)
            await wait_level(cluster, RELEASES["fff210f0"])
            senders.insert(0, f"ann@mail{turn}.firm.example")
            assert (await send_with_id(changing, senders[0], "bob@demo.example", f"<{turn}@a>")).startswith("250")
            assert (await send_with_id(changing, senders[0], "eve@example.net", "<0@a>", "127.0.0.2")).startswith("5")
            await until(are_delivered, "the delivery")
            for sender in senders:
                assert await found(f"q={sender}") == await found(f"q={sender.partition('@')[2]}") == [sender] * 2
            for state in ("delivered", "refused"):
                assert await found(f"q=firm.example&state={state}") == (senders if is_new else [])
            problems = (await changing.api("/v1/search?q=firm.example"))["problems"]
            expected = [TURNED_OFF, NO_SUBDOMAINS] if is_new else [TURNED_OFF]
            assert [(each["node"], each["text"]) for each in problems] == [(old.id, text) for text in expected]
            if is_new:
                assert await search(stage, old, "q=firm.example") == [], "the new node does only what it is asked"
                assert f"{old.id}: {NO_SUBDOMAINS}" in (await run(changing, "trace", "firm.example")).stderr
            stage.terminate(changing)
            await until(lambda: not changing.running, "the node stops")
