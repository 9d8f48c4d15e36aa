"""The compiled round beside the driver's own turn: one seed is one history, whichever of them carries it out.

All that a node stores, sends and applies draws from the seed's random numbers, so what differs shows soon.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from importlib.util import find_spec
from types import SimpleNamespace
from typing import Final

import pytest

from smtpraft import fastlog, lane
from smtpraft.cluster import driver, rounds
from smtpraft.cluster.network import wire
from smtpraft.cluster.network.acknowledging import Acknowledging
from smtpraft.cluster.network.connection import Connection
from smtpraft.cluster.network.handshake import Channel
from smtpraft.cluster.network.outbound import Outbound
from smtpraft.consensus.messages import EntryRange
from smtpraft.simulator import records
from smtpraft.simulator.judges.facts import LogWrite
from smtpraft.simulator.judges.specification_node import SpecifiedNode
from smtpraft.simulator.plan import Plan
from smtpraft.simulator.process import Process
from smtpraft.simulator.run import Day, live
from smtpraft.storage import HardState
from smtpraft.types import NodeId

SEEDS: Final = 2
SECONDS: Final = 5
WRITE_BYTES_MAX: Final = 4 * 1024 * 1024

pytestmark = pytest.mark.skipif(
    not lane.ENABLED or find_spec("smtpraft.cluster._round") is None, reason="the lane is switched off, or not compiled"
)


class Wire(Connection):
    """Takes frames for the simulated network: with no descriptor to write to, a round leaves all of them to it."""

    def __init__(self, process: Process, peer: NodeId) -> None:
        self._fd = -1
        self.sent_bytes = self.sent_frames = 0
        self._process = process
        self._peer = peer

    def is_free(self) -> bool:
        return True

    def write_rest(self, parts: Sequence[bytes | memoryview], written: int) -> None:
        process, peer = self._process, self._peer
        assert written == 0
        ((kind, head, tail),) = fastlog.FrameDecoder(1 << 24).feed(b"".join(parts))
        message = wire.decode_message(kind, head, tail, sender=process.id, to=peer)
        entries_first, _, entries_last, _ = fastlog.block_range(tail)
        message.entries = EntryRange(entries_first, entries_last)
        process.world.invariants.sent(process, message)
        process.host.aim("crash-send")
        if not process.wires.send(peer, kind, head, [tail]):
            process._unreachable(peer)


class Writer:
    """Takes entries for the simulated disk; the judges hear of them as they do from the driver."""

    acknowledged = False

    def __init__(self, process: Process) -> None:
        self._process = process

    def submit(
        self,
        spans: Sequence[memoryview],
        first: int,
        last: int,
        hard_state: HardState,
        sync: bool,
        done: Callable[[], None],
        ack: bytes,
    ) -> None:
        process = self._process
        assert ack == b"", "there is no connection for it"
        marks = [mark for _, mark in records.marks(spans)]
        process.world.invariants.handed_out(process, LogWrite(None, first, marks))
        for index in records.changes(spans) if process.plan.has("membership") else ():
            process.world.invariants.change_handed_out(process, index)
        process.look()
        process.writer.submit(spans, first, last, hard_state, sync, done)


def direct_round(process: Process, outbound: Outbound, acknowledging: Acknowledging) -> rounds.Round:
    """The round as it is on a real machine, where it stores and sends by itself."""
    from smtpraft.cluster._round import Round

    links = {node: SimpleNamespace(outgoing={Channel.BULK: Wire(process, node)}) for node in process.world.hosts}
    assert isinstance(process.core, SpecifiedNode)
    return Round(process, outbound, acknowledging, Writer(process), links, process.core.handed_out)


def facts(day: Day) -> tuple[object, ...]:
    """`digest` is of every node's term, commit index and last index after each turn, with the time of it."""
    return day.digest, day.events, day.commits, day.acknowledged, day.reads, day.rule, day.text


@pytest.mark.parametrize("first", [0, 1000])
@pytest.mark.parametrize("make", [rounds.compiled_round, direct_round], ids=["by the driver", "by itself"])
def test_a_seed_is_the_same_history_with_and_without_the_round(
    make: Callable[..., rounds.Round], first: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whether the round has the driver store and send, or does both by itself."""
    made: list[rounds.Round] = []

    def counted(*parts: object) -> rounds.Round:
        made.append(make(*parts))
        return made[-1]

    for seed in range(first, first + SEEDS):
        plan = replace(Plan.draw(seed, seconds=SECONDS), piece_bytes=WRITE_BYTES_MAX)  # What is longer it declines.
        monkeypatch.setattr(driver, "compiled_round", counted)
        day = live(plan)
        monkeypatch.setattr(driver, "compiled_round", lambda *parts: None)
        assert facts(day) == facts(live(plan)), f"seed {seed}"
        assert not day.failed, f"seed {seed}: {day.text}"
    taken, left = (sum(getattr(each, name) for each in made) for name in ("taken", "left"))
    assert taken > left / 4, "hardly any turn was usual, so nothing was compared"
