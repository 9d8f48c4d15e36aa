"""Followers whose log's thread acknowledges by itself, and what happens when it cannot."""

from __future__ import annotations

import errno
import os
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from smtpraft import compiled
from smtpraft.cluster import Node
from smtpraft.cluster.network.handshake import Channel
from smtpraft.storage import Wal
from smtpraft.storage.fastwriter import COMPILED
from tests.waiting import until

from .cluster import Cluster, SteadyCluster

pytestmark = pytest.mark.skipif(not COMPILED or not compiled.FAST_PATH, reason="no log's thread that could do it")


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    made = SteadyCluster(tmp_path, 3)
    await made.start_all()
    yield made
    await made.close()


async def followers(cluster: Cluster) -> tuple[Node, list[Node]]:
    leader = await cluster.leader()
    return leader, [node for node in cluster.nodes.values() if node is not leader]


async def wait_connected(node: Node, leader: Node) -> None:
    await until(lambda: node._driver.acknowledging.leader == leader.id)


@pytest.fixture
def acknowledged(monkeypatch: pytest.MonkeyPatch) -> Counter[object]:
    """The last index that each log's writer thread has acknowledged itself. Writes without entries may follow it."""
    indexes: Counter[object] = Counter()
    record = Wal.record_batches

    def watched(wal, batches) -> None:
        indexes[wal] = max([indexes[wal], *(batch.last_index for batch in batches if batch.acknowledged)])
        record(wal, batches)

    monkeypatch.setattr(Wal, "record_batches", watched)
    return indexes


async def test_a_lost_connection_is_replaced_and_nothing_waits_for_it(
    cluster: Cluster, acknowledged: Counter[object]
) -> None:
    leader, others = await followers(cluster)
    for node in others:
        await wait_connected(node, leader)
    for number in range(3):
        for node in others:
            node._driver.transport.links[leader.id].outgoing[Channel.ACKNOWLEDGEMENT].abort("cut by the test")
        await leader.replicate(b"cut=%d" % number)
        for node in others:
            await wait_connected(node, leader)
        before = leader._driver.entries.last_index
        await leader.replicate(b"whole=%d" % number)
        await until(lambda before=before: all(acknowledged[node._driver.wal] > before for node in others))


async def test_without_a_free_descriptor_the_loop_acknowledges(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(fd: int) -> int:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    monkeypatch.setattr(os, "dup", full)
    cluster = SteadyCluster(tmp_path, 3)
    await cluster.start_all()
    try:
        leader, others = await followers(cluster)
        for number in range(20):
            await leader.replicate(b"number=%d" % number)
        assert all(node._driver.acknowledging.leader == "" and node._driver.running for node in others)
    finally:
        await cluster.close()
