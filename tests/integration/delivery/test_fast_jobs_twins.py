"""The same random mail, replies and commands of an operator end alike with and without fast jobs."""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path
from random import Random

import pytest

from smtpraft.delivery.delivery import Delivery
from smtpraft.delivery.routes import routes_of
from smtpraft.spool.types import MessageInfo
from tests.rig.certificates import Authority, context
from tests.rig.parts.delivery import DeliveryRig
from tests.rig.parts.fake_queue import CONTENT, OTHER, FakeQueue
from tests.rig.servers.smtp_server import EXTENSIONS, OK, Sink

pytestmark = [pytest.mark.virtual_time, pytest.mark.usefixtures("unhurried")]

ENDINGS = (b".\r\n..\r\n", b"\xc3\xa4\r\n", b".\xe4\r\n", b"x" * 999 + b"\r\n", b"a\n.\r\n", b"a\r.\r\n", b"no end")
TEXTS = (
    *[CONTENT] * 15,
    *[CONTENT + ending for ending in ENDINGS],
    *[CONTENT + (start + b"x" * 98 + b"\r\n") * count for start in (b"", b".") for count in (200, 700, 3000)],
    CONTENT.replace(b"Subject", b"Bcc"),
    CONTENT.replace(b"Subject:", "Subject: ä".encode()),
)
REFUSALS = ("450 4.2.1 later", "550 5.2.1 never")
TAKEN_AWAY = ("hold", "delete", "move")
EVENTS = (*[OK] * 12, *REFUSALS, *REFUSALS, *TAKEN_AWAY, "applied", "reload")


class Script:
    """A sink's rule: one event for each message, when the transaction of one chosen recipient reaches a stage."""

    def __init__(self, queue: FakeQueue, delivery: Delivery) -> None:
        self.events: dict[tuple[str, str], tuple[str, MessageInfo]] = {}
        self.forbidden: set[str] = set()
        self._queue, self._delivery = queue, delivery
        self._recipient = ""

    def __call__(self, stage: str, said: str) -> str:
        if stage in ("rcpt", "dot") and said:
            self._recipient = said
        if (stage, self._recipient) not in self.events:
            return OK
        event, info = self.events.pop((stage, self._recipient))
        if event in TAKEN_AWAY and stage != "dot":
            self.forbidden.add(self._recipient)
        match event:
            case "hold":
                self._queue.operator_holds(info)
            case "delete":
                self._queue.delete(info)
            case "move":
                self._queue.move(info, OTHER)
            case "applied":
                self._queue.tell(accepted=(self._queue.infos[info.id],))
            case "reload":
                self._delivery.configure(self._delivery.settings, routes_of(self._delivery.settings, "/", []))
        return event if event in REFUSALS else OK


async def run(rig: DeliveryRig, seed: int) -> tuple[object, ...]:
    """Return what the server has got, what the queue has recorded, and the counters."""
    random, queue = Random(seed), rig.queue
    tls = context(Authority().issue("mx.example.org")) if seed % 3 == 1 else None
    extensions = ("PIPELINING",) if seed % 4 == 3 else EXTENSIONS
    async with (
        Sink(lmtp=seed % 3 == 2, tls=tls, extensions=extensions) as sink,
        rig.deliver(("*", sink.url), connections_per_route=1, messages_per_connection=9) as delivery,
    ):
        sink.rule = script = Script(queue, delivery)
        for batch in range(25):
            counts = random.choices((1, 1, 1, 2, 3), k=random.randint(1, 3))
            mail = [[f"u{batch}.{n}.{m}@example.org" for m in range(count)] for n, count in enumerate(counts)]
            for info in queue.commit(mail, random.choice(TEXTS)):
                where = random.choice(("rcpt", "data", "dot")), random.choice(info.recipients).address
                script.events[where] = random.choice(EVENTS), info
            await asyncio.sleep(random.choice((0, 1, 1, 3)))
        await queue.wait(lambda: all(info.held or info.owner == OTHER for info in queue.infos.values()))
        await delivery.drain(10)
        assert (delivery.loaded, delivery.taken_ahead, delivery.message_bytes) == (0, 0, 0)
    copies = Counter(address for each in sink.received for address in each.recipients)
    assert set(copies.values()) == {1}
    assert script.forbidden.isdisjoint(copies)
    return (
        {address: (each.mail_parameters, each.content) for each in sink.received for address in each.recipients},
        {
            (outcome.message, result.ordinal, result.attempt): (result.state, result.status, result.reply, result.tls)
            for outcome in queue.outcomes
            for result in outcome.results
        },
        sorted(message for message, _ in queue.bounces),
        delivery.metrics.recipients,
        delivery.metrics.security,
    )


@pytest.mark.parametrize("seed", range(4))
async def test_plain_and_ordinary_jobs_end_alike(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    plain, ordinary = DeliveryRig(tmp_path), DeliveryRig(tmp_path)
    monkeypatch.setattr(ordinary.queue, "offer_fast", lambda take: None)
    for got, expected in zip(await run(plain, seed), await run(ordinary, seed), strict=True):
        assert got == expected
    assert plain.queue.encoded > ordinary.queue.encoded == 0
