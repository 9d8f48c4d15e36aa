"""A destination gets more connections only for mail that has waited, and one too many delays no message."""

from __future__ import annotations

import asyncio

import pytest

from smtpraft.config import DeliverySettings, LimitSettings
from smtpraft.delivery.couriers.concurrency import SLOW_S, WAIT_S
from smtpraft.delivery.couriers.smtp import GIVE_BACK_S
from smtpraft.delivery.queues import site_limit
from smtpraft.delivery.schedule.large_mail import LARGE_BYTES
from smtpraft.delivery.smtp.sites import Site
from tests.integration.delivery.mx_routes import TwoHosts, lead_by_dns, lead_to
from tests.rig.parts.delivery import DeliveryRig, tried
from tests.rig.parts.fake_queue import CONTENT
from tests.rig.servers.smtp_server import HANG, OK, Sink

pytestmark = pytest.mark.virtual_time

LATER = {"retry_s": [600.0]}


async def send(rig: DeliveryRig, count: int, content: bytes = CONTENT) -> None:
    """Deliver `count` messages, each at its first attempt."""
    infos = [rig.queue.accept([f"u{number}@example.org"], content) for number in range(count)]
    await rig.queue.wait(lambda: len(rig.queue.outcomes) >= count)
    await rig.queue.wait_empty()
    assert {rig.queue.ended[info.id].recipients[0].attempts for info in infos} == {1}


def serving(sink: Sink, count: int, stage: str, reply: str) -> None:
    """Let `sink` give `reply` at `stage` in all but its `count` oldest open sessions."""
    tasks = []

    def rule(at: str, said: str) -> str:
        if at == "connect":
            tasks.append(asyncio.current_task())
        served = [task for task in tasks if not task.done()][:count]
        return reply if at == stage and asyncio.current_task() not in served else OK

    sink.rule = rule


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


@pytest.mark.parametrize("has_worker", [False, True])
async def test_a_slow_relay_begins_with_five_connections_and_grows_to_22(rig: DeliveryRig, has_worker: bool) -> None:
    rig.has_worker = has_worker
    rig.local_domains = ["mx.example.org"]  # a node's own name is always local, and follows the route for `*`
    async with Sink(delay_s={"dot": 1.0}) as sink, rig.deliver(("*", sink.url)):
        sending = asyncio.create_task(send(rig, 60))
        await asyncio.sleep(WAIT_S / 2)
        assert sink.most_sessions == 5
        await sending
    assert len(sink.sessions) == 22


async def test_a_slow_provider_gets_20_connections_from_one_node_of_three(rig: DeliveryRig) -> None:
    async with Sink(delay_s={"dot": 1.0}) as sink, rig.deliver(("*", "mx:")) as delivery:
        lead_by_dns(delivery, sink, TwoHosts())
        await send(rig, 60)
    assert len(sink.sessions) == 20
    assert Site(site_limit(DeliverySettings(), lambda: 3)).limit == 5
    assert Site(site_limit(DeliverySettings(connections_per_route=30), lambda: 3)).limit == 10


async def test_a_backlog_at_a_quick_relay_gets_eight_connections(rig: DeliveryRig) -> None:
    async with Sink(delay_s={"dot": SLOW_S * 0.75}) as sink, rig.deliver(("*", sink.url)):
        await send(rig, 350)
    assert len(sink.sessions) == 8


async def test_large_mail_gets_20_connections_to_a_relay_and_a_note_does_not_wait(rig: DeliveryRig) -> None:
    async with Sink(delay_s={"dot": 30.0}) as sink, rig.deliver(("*", sink.url)):
        large = CONTENT + (b"x" * 998 + b"\r\n") * (LARGE_BYTES // 1000 + 1)
        for _ in range(21):
            rig.queue.accept(["large@example.org"], large)
        await asyncio.sleep(5)
        assert sink.open_sessions == 20
        rig.queue.accept(["note@example.org"])
        await asyncio.sleep(WAIT_S / 2)
        assert sink.open_sessions == 21


@pytest.mark.parametrize(
    ("domains", "is_lmtp"), [(["*"], True), (["example.org"], False), (["example.org", "*"], False)]
)
async def test_a_slow_mail_store_gets_eight_connections(rig: DeliveryRig, domains, is_lmtp) -> None:
    rig.local_domains = ["example.org"]
    async with Sink(lmtp=is_lmtp, delay_s={"dot": 1.0}) as sink, rig.deliver(*[(each, sink.url) for each in domains]):
        await send(rig, 30)
    assert len(sink.sessions) == 8


async def test_a_program_gets_eight_connections(rig: DeliveryRig) -> None:
    async with rig.deliver(("*", "http://127.0.0.1:1/mail")) as delivery:
        [program] = delivery.routes.destinations
        assert delivery._queues.make(program).limits.most == 8


@pytest.mark.parametrize(
    ("settings", "count"),
    [
        ({"connections_per_route": 8}, 8),
        ({"connections_per_route": 30}, 30),
        ({"limits": [LimitSettings("*", connections=10)]}, 10),
    ],
)
async def test_a_relay_gets_the_number_that_the_operator_has_set(rig: DeliveryRig, settings, count) -> None:
    async with Sink(delay_s={"dot": 1.0}) as sink, rig.deliver(("*", sink.url), **settings):
        await send(rig, 40)
    assert len(sink.sessions) == count


@pytest.mark.parametrize("route", ["relay", "worker", "mx:"])
@pytest.mark.parametrize(
    ("stage", "reply"),
    [
        ("connect", "421 4.7.0 too many connections"),
        ("connect", HANG),
        ("mail", "421 4.7.0 too many connections"),
        *((stage, "432 4.3.2 too many connections") for stage in ("mail", "rcpt", "dot")),
    ],
)
async def test_a_connection_too_many_delays_no_message(rig: DeliveryRig, route, stage, reply) -> None:
    rig.has_worker = route == "worker"
    async with (
        Sink(delay_s={"dot": 0.3}) as sink,
        rig.deliver(("*", "mx:" if route == "mx:" else sink.url), **LATER) as delivery,
    ):
        if route == "mx:":
            lead_by_dns(delivery, sink, TwoHosts())
        serving(sink, 3, stage, reply)
        began = asyncio.get_running_loop().time()
        await send(rig, 24)
        assert asyncio.get_running_loop().time() - began < 24 * 0.3 / 3 + 2 * GIVE_BACK_S  # on the virtual clock
    assert sorted(each.recipients[0] for each in sink.received) == sorted(f"u{n}@example.org" for n in range(24))
    assert len(sink.sessions) <= 16  # two steps of growth fit before the first reply to a dot


async def test_a_432_about_one_message_defers_it_and_costs_one_connection(rig: DeliveryRig) -> None:
    sink = Sink(lambda at, said: "432 4.3.2 mailbox busy" if said == "busy@example.org" else OK, delay_s={"dot": 0.1})
    async with sink, rig.deliver(("*", sink.url), **LATER):
        await send(rig, 5)
        [recipient] = await tried(rig, rig.queue.accept(["busy@example.org"]))
        await asyncio.sleep(0.1)
        assert (recipient.attempts, len(sink.sessions), sink.open_sessions) == (1, 5, 4)


async def test_a_server_that_says_432_in_every_session_defers_the_mail(rig: DeliveryRig) -> None:
    sink = Sink(lambda at, said: "432 4.3.2 too many connections" if at == "dot" else OK, delay_s={"dot": 0.1})
    async with sink, rig.deliver(("*", sink.url), **LATER):
        for info in [rig.queue.accept([f"u{number}@example.org"]) for number in range(10)]:
            await tried(rig, info)
    assert len(sink.sessions) == 5


@pytest.mark.parametrize("count", [1, 12])
async def test_a_421_about_one_sender_leaves_the_others_their_connections(rig: DeliveryRig, count: int) -> None:
    sink = Sink(lambda at, said: "421 4.7.0 slow down" if "busy@" in said else OK, delay_s={"dot": 1.0})
    async with sink, rig.deliver(("*", sink.url), connections_per_route=4, **LATER):
        await send(rig, 4)
        infos = [rig.queue.accept(["u@example.org"], sender="busy@example.net") for _ in range(count)]
        for _ in range(20):
            rig.queue.accept(["u@example.org"])
        await sink.wait_received(12)
        assert sink.open_sessions == 4
        assert [(await tried(rig, info))[0].attempts for info in infos] == [1] * count


async def test_a_server_that_says_421_in_every_session_gets_few_sessions(rig: DeliveryRig) -> None:
    sink = Sink(lambda at, said: "421 4.7.0 too many connections" if at == "mail" else OK, delay_s={"mail": 0.1})
    async with sink, rig.deliver(("*", sink.url), **LATER):
        for number in range(100):
            rig.queue.accept(["u@example.org"], sender=f"s{number}@example.net")
        await asyncio.sleep(10)
    assert len(sink.sessions) <= 35  # a few for each message until the server counts as down, then only probes
