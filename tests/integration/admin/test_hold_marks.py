"""An operator's hold on quarantined mail stops the help desk, or says that it cannot."""

from __future__ import annotations

from pathlib import Path

import pytest

from smtpraft.client.exits import Exit
from smtpraft.features import Feature
from tests.rig.cluster.commands import typed
from tests.rig.cluster.daemon import daemon
from tests.rig.waiting import until

from .staff import SHOP, Site, site


async def test_only_an_operator_releases_quarantined_mail_that_an_operator_has_held(tmp_path: Path) -> None:
    async with site(tmp_path) as it:
        helpdesk = await it.token("ann", "helpdesk")
        marked, free = await it.message(), await it.message()
        assert await it.ask("/v1/queue/hold", {"ids": [marked]}) == (
            200,
            {"action": "hold", "changed": 1, "unknown": []},
        )
        status, refusal = await it.ask("/v1/queue/release", {"ids": [free, marked]}, helpdesk)
        assert (status, f"{marked} is held by an operator" in refusal["error"]) == (403, True)
        _, by_filter = await it.ask("/v1/queue/release", {"filter": {"sender": "a@x.example"}})
        assert (by_filter["changed"], by_filter["skipped_as"]) == (0, {"quarantined": 2})
        assert (await it.ask("/v1/queue/release", {"ids": [free]}, helpdesk))[1]["changed"] == 1
        assert (await it.ask("/v1/queue/release", {"ids": [marked]}))[1]["changed"] == 1


@pytest.mark.parametrize("selection", ["ids", "ALL", "--sender a@x.example"])
async def test_below_its_level_the_command_holds_the_others_and_says_so(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], selection: str
) -> None:
    (tmp_path / "hold-level").write_text(f"{Feature.HOLD_MARKS - 1}\n")
    async with daemon(tmp_path) as (node, port):
        await until(lambda: node.node.status().level == Feature.HOLD_MARKS - 1)
        it = Site(node, port, port)
        ids = [await it.message(), await it.message(), await it.message(held="")]
        words = ids if selection == "ids" else selection.split()
        status, out, err = await typed(capsys, "queue", "hold", *words, "--endpoints", f"unix:{tmp_path}/admin.sock")
        assert (status, out) == (Exit.OK, "Placed on hold: 1 message\n")
        assert "the help desk can still release 2 quarantined or kept messages" in err


async def test_below_its_level_only_listed_mail_that_still_matches_counts_as_unmarked(tmp_path: Path) -> None:
    (tmp_path / "hold-level").write_text(f"{Feature.HOLD_MARKS - 1}\n")
    async with daemon(tmp_path) as (node, port):
        await until(lambda: node.node.status().level == Feature.HOLD_MARKS - 1)
        it = Site(node, port, port)
        ids = [await it.message(user=SHOP), await it.message()]
        _, answer = await it.ask("/v1/queue/hold", {"ids": ids, "listed_with": {"user": SHOP}})
        assert (answer["matched"], answer["unmarked"]) == (1, 1)
