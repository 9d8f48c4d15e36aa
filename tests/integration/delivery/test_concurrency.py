"""A domain gets more connections only for mail that has waited."""

from __future__ import annotations

import asyncio

import pytest

from smtpraft.delivery.couriers.concurrency import WAIT_S
from tests.integration.delivery.mx_routes import lead_to
from tests.rig.parts.delivery import DeliveryRig
from tests.rig.servers.smtp_server import HANG, OK, Sink

pytestmark = pytest.mark.virtual_time


async def test_bursts_that_one_connection_sends_in_time_get_no_other(rig: DeliveryRig) -> None:
    async with Sink(delay_s={"dot": WAIT_S / 20}) as sink, rig.deliver(("*", "mx:")) as delivery:
        lead_to(delivery, sink)
        for _ in range(5):
            for number in range(10):
                rig.queue.accept([f"u{number}@example.org"])
            await rig.queue.wait_empty()
    assert (len(sink.received), len(sink.sessions)) == (50, 1)


async def test_a_lasting_backlog_gets_all_connections(rig: DeliveryRig) -> None:
    async with (
        Sink(delay_s={"dot": WAIT_S}) as sink,
        rig.deliver(("*", "mx:"), connections_per_route=4) as delivery,
    ):
        lead_to(delivery, sink)
        for number in range(30):
            rig.queue.accept([f"u{number}@example.org"])
        await rig.queue.wait_empty()
    assert (len(sink.received), sink.most_sessions) == (30, 4)


async def test_mail_does_not_wait_for_a_session_that_hangs(rig: DeliveryRig) -> None:
    async with (
        Sink(lambda stage, said: HANG if said == "slow@example.org" else OK) as sink,
        rig.deliver(("*", "mx:")) as delivery,
    ):
        lead_to(delivery, sink)
        rig.queue.accept(["slow@example.org"])
        await asyncio.sleep(1)
        rig.queue.accept(["u@example.org"])
        await asyncio.sleep(WAIT_S / 2)
        assert len(sink.sessions) == 1
        await asyncio.sleep(WAIT_S)
        assert (len(sink.received), len(sink.sessions)) == (1, 2)
