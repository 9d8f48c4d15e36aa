"""A member's report reaches the others however long it is, so that the member does not look missing."""

from __future__ import annotations

import msgspec
import pytest

from smtpraft.admin.events.rates import SLOTS, Slot
from smtpraft.admin.overview import DESTINATIONS_MAX, FACTS, RECENT_SLOTS, TEXT_MAX, NodeReport
from smtpraft.cluster.base.queries import NO_ARGUMENTS
from tests.rig.parts.queries import QueryMember, QueryNetwork, always


def busy_report(name: str) -> NodeReport:
    required = {field.name: field.type for field in msgspec.structs.fields(NodeReport) if field.required}
    plain = {key: kind() if kind in (str, int, float, bool) else 0 for key, kind in required.items()}
    rows = [(f"{number}{name}", 100 - number, 1, "🚧" * TEXT_MAX) for number in range(DESTINATIONS_MAX)]
    acks = dict.fromkeys(range(12), 70_000)
    return NodeReport(
        **plain | {"leader_id": None, "disk": "ok"},
        destinations=rows,
        next_tries={row[0]: 1.5 for row in rows},
        slots=[Slot(600_000_000 + number, 60_000, 60_000, 300, acks).packed() for number in range(SLOTS)],
    )


async def as_received(report: NodeReport, level: int) -> NodeReport:
    network = QueryNetwork(level)
    asking, asked = QueryMember(network, "a"), QueryMember(network, "b")
    asked.serve(FACTS, always(report))
    return await asking.ask(asked.id, FACTS, NO_ARGUMENTS)


async def test_the_longest_report_arrives_whole() -> None:
    report = busy_report("🚧" * TEXT_MAX)
    assert await as_received(report, level=4) == report


@pytest.mark.parametrize(("name", "has_all"), [(".example", True), ("🚧" * TEXT_MAX, False)], ids=["usual", "longest"])
async def test_an_older_node_gets_the_busiest_destinations_and_the_newest_slots(name: str, has_all: bool) -> None:
    report = busy_report(name)
    got = await as_received(report, level=3)
    assert (len(got.destinations) == DESTINATIONS_MAX) == has_all
    assert got.destinations[0] == (*report.destinations[0][:3], "🚧" * 25 + "…")
    assert got.slots[-RECENT_SLOTS:] == report.slots[-RECENT_SLOTS:]
