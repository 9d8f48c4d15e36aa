"""Three real nodes, and a relay that refuses mail in unknown words. tests/integration/delivery has all combinations."""

from __future__ import annotations

import asyncio
import contextlib
import smtplib
from collections import Counter

import pytest

from tests.rig.cluster.commands import smtpraft
from tests.rig.cluster.nodes import PATIENT, Stage
from tests.rig.cluster.settings import config_of
from tests.rig.servers.smtp_server import OK, Sink
from tests.rig.waiting import until

pytestmark = [
    *(pytest.mark.fault, pytest.mark.slow, pytest.mark.timeout(300)),
    pytest.mark.parametrize("workers", [0, 1], indirect=True, ids="workers={}".format),
]

ODD = "554 5.7.44 Quota of the moon is spent"
RETRY_S = [20]


@contextlib.asynccontextmanager
async def relaying(directory, rule):
    async with Sink(rule) as relay, Stage(directory, settings=PATIENT, start=False) as stage:
        for node in stage.cluster.nodes:
            node.configure(delivery={"routes": [{"domain": "*", "to": relay.url}], "retry_s": RETRY_S})
        await stage.cluster.start()
        yield relay, stage.cluster


async def send(cluster, senders, first=0):
    """Send a message of each sender, to a recipient of its own. The nodes take turns."""

    def send_at(place):
        with smtplib.SMTP("127.0.0.1", cluster.nodes[place].smtp_port, timeout=60) as client:
            for number, sender in list(enumerate(senders, first))[place::3]:
                client.sendmail(sender, [f"to{number}@far.example"], f"From: {sender}\r\n\r\nhello\r\n")

    await asyncio.gather(*(asyncio.to_thread(send_at, place) for place in range(3)))


async def wait_headline(cluster, start):
    found = {}

    async def is_there():
        found.update((await cluster.nodes[0].api("/v1/overview"))["health"])
        return found["headline"].startswith(start)

    await until(is_there, found.copy)


async def test_a_relay_that_refuses_everything_fails_little_mail(directory, workers):
    refused, is_refusing = [], True

    def rule(stage, _):
        if stage == "dot" and is_refusing:
            refused.append(stage)
            return ODD
        return OK

    async with relaying(directory, rule) as (relay, cluster):
        await send(cluster, [f"app{number % 20}@lan.example" for number in range(1000)])
        await wait_headline(cluster, "The relay refuses nearly all mail")
        for words in (["status"], ["queue", "destinations"]):
            result = await smtpraft(*words, "--config", config_of(cluster.nodes[1]))
            said = result.stdout + result.stderr
            assert (relay.url in said, ODD in said) == (True, True), said
        metrics = (await cluster.ask(cluster.nodes[2], "/metrics")).decode()
        assert f'smtpraft_route_trouble_messages{{level="critical",reply="{ODD}",route="{relay.url}"}}' in metrics
        is_refusing = False

        async def is_at_rest():
            messages = (await cluster.nodes[0].api("/v1/queue?limit=1000"))["messages"]
            return all(message["held_as"] == "kept" for message in messages)

        await until(is_at_rest, lambda: f"{len(relay.received)} have arrived", 200)
        arrived = Counter(mail.recipients[0] for mail in relay.received if mail.sender)
        print(f"{len(refused)} refusals, {1000 - len(arrived)} messages returned or kept")
        assert (set(arrived.values()), len(arrived) >= 970, len(refused) <= 200) == ({1}, True, True)


@pytest.mark.parametrize(
    ("reply", "failed"), [(ODD, 15), ("550 5.4.5 Daily limit of this user", 0)], ids=["odd", "quota"]
)
async def test_one_refused_sender_stops_no_other(directory, workers, reply, failed):
    async with relaying(directory, lambda stage, said: reply if stage == "mail" and "shop" in said else OK) as running:
        relay, cluster = running
        await send(cluster, ["shop@lan.example"] * 300)
        await send(cluster, ["ann@lan.example"] * 30, 300)
        await relay.wait_received(30 + failed)
        await wait_headline(cluster, "The relay refuses the mail of shop" if failed else "Mail of shop@lan.example")
        assert Counter(mail.sender for mail in relay.received) == Counter({"ann@lan.example": 30, "": failed})
