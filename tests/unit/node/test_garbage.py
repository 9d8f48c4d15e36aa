"""Full garbage collections hold the whole process: a leader would lose its place."""

from __future__ import annotations

import asyncio
import gc
import subprocess
import sys
from types import SimpleNamespace

import pytest

from smtpraft.node import garbage


def test_no_full_collection_happens_by_itself() -> None:
    program = """
import gc
from smtpraft.node import garbage
garbage.disable_full_collections()
before = gc.get_stats()
kept = [[] for _ in range(1_000_000)]
after = gc.get_stats()
assert after[0]["collections"] > before[0]["collections"]
assert after[1]["collections"] > before[1]["collections"]
assert after[2]["collections"] == before[2]["collections"]
"""
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize(
    ("leads", "patience_s", "collects", "hands_over"),
    [(False, 60.0, True, False), (True, 60.0, False, False), (True, 0.0, True, True)],
)
@pytest.mark.virtual_time
async def test_a_leader_hands_over_before_it_collects(
    leads: bool, patience_s: float, collects: bool, hands_over: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    done: list[str] = []
    monkeypatch.setattr(garbage, "time", SimpleNamespace(monotonic=asyncio.get_running_loop().time))
    monkeypatch.setattr(garbage, "CHECK_INTERVAL_S", 1.0)
    monkeypatch.setattr(garbage, "EVERY_S", 0.0)
    monkeypatch.setattr(garbage, "WHILE_LEADING_S", patience_s)
    monkeypatch.setattr(gc, "collect", lambda: done.append("collected") or 0)
    looked = 0

    def leads_others() -> bool:
        nonlocal looked
        looked += 1
        return leads

    async def hand_over() -> None:
        done.append("handed over")

    task = asyncio.create_task(garbage.collect_periodically(leads_others, hand_over))
    await asyncio.sleep(3.5)
    assert looked == 3
    task.cancel()
    assert ("collected" in done) == collects
    assert (done[:1] == ["handed over"]) == hands_over
