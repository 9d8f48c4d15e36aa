"""Two nodes that differ, beside one of an older release: what the API says, and the status page in a real browser."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Final

import pytest

from tests.rig.cluster.accounts import STRANGER, offer
from tests.rig.cluster.nodes import PATIENT, Stage
from tests.rig.cluster.previous import RELEASES, launch_previous, unbuilt
from tests.rig.waiting import until

from .browser import browser

pytestmark = [pytest.mark.ops, pytest.mark.timeout(120)]

TEXT: Final = 'smtp.local_domains differs: node-2 lacks "example.net", unlike node-1'


@pytest.mark.parametrize("release", [release for release, level in RELEASES.items() if level < 3])
async def test_an_older_release_is_unknown_and_the_others_are_compared(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, release: str
) -> None:
    async with Stage(tmp_path, settings=PATIENT, start=False) as stage:
        cluster = stage.cluster
        first, second, old = cluster.nodes
        cluster.launch(first, SMTP__LOCAL_DOMAINS="example.net")
        cluster.launch(second)
        launch_previous(old, unbuilt(release, tmp_path_factory), SMTP__LOCAL_DOMAINS="old.example")
        for node in cluster.nodes:
            await cluster.wait_ready(node)
        await until(lambda: (second.status() or {}).get("settings_differences"), "the difference is known")
        comparison = json.loads(await cluster.ask(second, "/v1/settings/comparison"))
        assert [node["state"] for node in comparison["nodes"]] == ["current", "current", "unknown"]
        assert [difference["text"] for difference in comparison["differences"]] == [TEXT]

        # The old node alone is enough for a restarted one to become ready.
        _, outage = stage.kill(first, second)
        await stage.restart(outage)


async def test_a_node_defers_what_a_node_of_release_0_2_0_allows(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    async with Stage(tmp_path, count=2, settings=PATIENT, start=False) as stage:
        old, new = stage.cluster.nodes
        launch_previous(old, unbuilt("69cfb317", tmp_path_factory), SMTP__RELAY_NETWORKS=f"{STRANGER}/32")
        stage.cluster.launch(new, SMTP__RELAY_NETWORKS="[]")
        for node in (old, new):
            await stage.cluster.wait_ready(node)
        assert [await offer(node, "ann@example.com") for node in (old, new)] == ["250", "451"]
        assert await offer(new, "ann@example.com", "127.0.7.2") == "550"


async def test_the_page_names_the_setting_and_the_nodes(tmp_path: Path) -> None:
    def look(port: int) -> None:
        with browser(tmp_path) as page:
            page.open(f"http://127.0.0.1:{port}/")
            page.wait(f"document.body.textContent.includes({json.dumps(TEXT)})")
            assert "Healthy" not in page.run("document.getElementById('verdict').textContent")
            assert page.complaints == []

    async with Stage(tmp_path, count=2, settings=PATIENT, start=False) as stage:
        first, second = stage.cluster.nodes
        stage.cluster.launch(first, SMTP__LOCAL_DOMAINS="example.net")
        await stage.cluster.restart(second)
        await asyncio.to_thread(look, second.admin_port)
