"""What each version of the stored formats holds is still there after an upgrade: written by the release that wrote it.

The nodes of the past run from the history as they are, with their plain half: nothing is built.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import smtplib
from pathlib import Path

import pytest

from smtpraft import __version__
from smtpraft.client.api import ApiClient
from smtpraft.demo.nodes import DemoNode
from tests.fault.cluster import Stage
from tests.waiting import LIMIT_S, until

from .previous import RELEASES, ROOT, unbuilt

pytestmark = [pytest.mark.ops, pytest.mark.timeout(120)]

WRITERS = {
    "be120dbe159d0b8eaad9dcc7fc344a2c72d99f1a": "queue 1, notes 1, no promises, an identity without incarnation",
    "f447210": "queue 2",
    "01005d8": "queue 3, notes 2",
    "4d336be": "the first release",
    "d13857e": "level 2, notes 3, commands 3",
}
"""Among them are all that the table in docs/reliability.md names."""
ALIAS = {"name": "sales@example.org", "targets": ["ann@y.example"]}


async def stop(node: DemoNode) -> None:
    assert node.process is not None
    node.process.terminate()
    assert await asyncio.to_thread(node.process.wait, LIMIT_S) == 0


@pytest.mark.parametrize(
    "commit", [pytest.param(commit, marks=[pytest.mark.quick] if commit in RELEASES else []) for commit in WRITERS]
)
@pytest.mark.nodes
async def test_what_an_older_release_wrote_is_opened(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, commit: str
) -> None:
    """A message that waits is what it was; so is an alias, where the release has records."""
    old, has_records = unbuilt(commit, tmp_path_factory), RELEASES.get(commit, 1) >= 2
    settings = {"DELIVERY__RETRY_S": "[3600]", "SMTP__LOCAL_DOMAINS": "example.org"}
    async with Stage(tmp_path, count=1, start=False, settings=settings) as stage:
        (node,) = stage.cluster.nodes
        await stage.witness.close()  # so that mail waits
        node.start(os.environ | old | {f"SMTPRAFT_{name}": value for name, value in settings.items()})
        await stage.cluster.wait_ready(node)
        assert (node.status() or {})["version"] != __version__
        if has_records:
            await until(lambda: (node.status() or {}).get("level") == RELEASES[commit], "the level has risen")
            assert ApiClient([]).ask(f"127.0.0.1:{node.admin_port}", "POST", "/v1/aliases/put", ALIAS).status == 200
        with smtplib.SMTP("127.0.0.1", node.smtp_port, timeout=20) as client:
            client.sendmail("a@x.example", ["b@y.example"], b"Subject: kept\r\n\r\nas it was\r\n")
        await until(lambda: waits(stage, node), "the message is tried, and waits")
        await stop(node)

        await stage.cluster.restart(node)
        (message,) = await stage.cluster.queue(node)
        assert message["sender"] == "a@x.example"
        body = await stage.cluster.ask(node, f"/v1/queue/{message['id']}/body")
        assert body.endswith(b"Subject: kept\r\n\r\nas it was\r\n")
        if has_records:
            assert json.loads(await stage.cluster.ask(node, "/v1/aliases"))["aliases"] == [ALIAS]
        await stop(node)


async def waits(stage: Stage, node: DemoNode) -> bool:
    return [message["state"] for message in await stage.cluster.queue(node)] == ["deferred"]


@pytest.mark.quick
def test_the_table_of_formats_names_one_commit_that_runs_here_for_each_version() -> None:
    section = (ROOT / "docs" / "reliability.md").read_text().partition("## Stored formats")[2].partition("\n## ")[0]
    rows = [line.split("|") for line in section.splitlines() if line.startswith("|")][2:]
    assert rows
    for row in rows:
        (commit,) = re.findall(r"\b[0-9a-f]{7}\b", row[3])
        assert any(writer.startswith(commit) for writer in WRITERS), row
