"""Plain jobs have the same results as ordinary ones, and become ordinary ones whenever something unusual happens."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

import pytest

from smtpraft.delivery import laststep
from tests.rig.certificates import Authority, context
from tests.rig.parts.delivery import DeliveryRig
from tests.rig.parts.fake_queue import CONTENT, ME, OTHER
from tests.rig.servers.smtp_server import DISCONNECT, OK, Rule, Sink

pytestmark = pytest.mark.virtual_time

RECIPIENTS = [[f"u{number}@example.org"] for number in range(6)]


async def open_session(rig: DeliveryRig) -> None:
    """Deliver one message in the ordinary way: only a destination with a session gets plain jobs."""
    rig.queue.commit(RECIPIENTS[:1])
    await rig.queue.wait_empty()


def at_third(stage: str, act: Callable[[], object]) -> Rule:
    """Call `act` when the third message reaches `stage`. If it returns a text, that is the reply."""
    stages: list[str] = []

    def rule(what: str, said: str) -> str:
        stages.append(what)
        reply = act() if what == stage and stages.count(stage) == 3 else OK
        return reply if isinstance(reply, str) else OK

    return rule


@pytest.mark.parametrize("has_tls", [False, True])
async def test_result_and_log_line_are_those_of_an_ordinary_job(
    rig: DeliveryRig, caplog: pytest.LogCaptureFixture, has_tls: bool
) -> None:
    caplog.set_level(logging.INFO, "smtpraft.delivery.records")
    tls = context(Authority().issue("mx.example.org")) if has_tls else None
    sink = Sink(lambda what, said: "250 2.6.0 " + "long " * 300 if what == "dot" else OK, tls=tls)
    async with sink, rig.deliver(("*", sink.url), connections_per_route=1):
        await open_session(rig)
        rig.queue.commit(RECIPIENTS[:1])
        await rig.queue.wait_empty()
    assert rig.queue.encoded == (0 if rig.has_worker else 1)
    ordinary, plain = rig.queue.outcomes
    assert plain.results == ordinary.results
    first, second = (line for line in caplog.messages if line.startswith("Delivery "))
    assert second == first.replace(ordinary.message, plain.message)


@pytest.mark.parametrize(
    "content",
    [
        CONTENT + b".\r\n",
        CONTENT + b"\xe4\r\n",
        CONTENT + b"line\r\n" * 30000,
        CONTENT + b"x" * 999 + b"\r\n",
        CONTENT.replace(b"Subject", b"Bcc"),
        CONTENT + b"bare\n.\r\n",
        CONTENT + b"no end",
    ],
    ids=["dot", "8 bits", "large", "long line", "Bcc", "bare LF", "no CRLF"],
)
async def test_a_text_arrives_as_by_an_ordinary_job(rig: DeliveryRig, content: bytes) -> None:
    async with Sink() as sink, rig.deliver(("*", sink.url), connections_per_route=1):
        for _ in range(2):
            rig.queue.commit(RECIPIENTS[:1], content)
            await rig.queue.wait_empty()
    ordinary, plain = sink.received
    assert plain.content == ordinary.content


@pytest.mark.parametrize("stage", ["mail", "rcpt", "data", "dot"])
@pytest.mark.parametrize("reply", ["451 4.2.0 later", DISCONNECT])
async def test_each_message_arrives_once_after_a_bad_reply(rig: DeliveryRig, stage: str, reply: str) -> None:
    async with Sink(at_third(stage, lambda: reply)) as sink, rig.deliver(("*", sink.url), connections_per_route=1):
        await open_session(rig)
        rig.queue.commit(RECIPIENTS[1:])
        await rig.queue.wait_empty()
    assert sorted(received.recipients for received in sink.received) == RECIPIENTS


@pytest.mark.parametrize("taken", [0, 5, *range(len(CONTENT), len(CONTENT) + 5)])
async def test_a_partial_write_is_completed(rig: DeliveryRig, monkeypatch: pytest.MonkeyPatch, taken: int) -> None:
    def narrow(fd: int, text: memoryview, data: bytes, deadline: float) -> int:
        return laststep.write_before(fd, (bytes(text) + data)[:taken], deadline)

    monkeypatch.setattr(laststep, "write_both_before", narrow)
    async with Sink() as sink, rig.deliver(("*", sink.url), connections_per_route=1):
        await open_session(rig)
        rig.queue.commit(RECIPIENTS[1:])
        await rig.queue.wait_empty()
    assert [(each.recipients, each.content) for each in sink.received] == [(each, CONTENT) for each in RECIPIENTS]


@pytest.mark.parametrize("place", [1, 4], ids=["in its transaction", "waiting"])
async def test_a_message_that_has_moved_away_is_not_delivered(rig: DeliveryRig, place: int) -> None:
    sink = Sink(at_third("data", lambda: rig.queue.move(infos[place], OTHER)))
    async with sink, rig.deliver(("*", sink.url), connections_per_route=1) as delivery:
        await open_session(rig)
        infos = rig.queue.commit(RECIPIENTS[1:])
        await rig.queue.wait_empty()
        await delivery.drain(10)
        assert delivery.loaded == 0
    assert sorted(each.recipients for each in sink.received) == RECIPIENTS[: place + 1] + RECIPIENTS[place + 2 :]


@pytest.mark.parametrize("change", ["applied", "resync", "away and back"])
async def test_a_message_is_not_sent_again_while_its_report_is_open(rig: DeliveryRig, change: str) -> None:
    async with Sink() as sink, rig.deliver(("*", sink.url), connections_per_route=1):
        await open_session(rig)
        rig.queue.commit_s = 2.0
        [info] = rig.queue.commit(RECIPIENTS[1:2])
        await asyncio.sleep(0.5)
        if change == "away and back":
            rig.queue.move(rig.queue.move(info, OTHER), ME)
        else:
            rig.queue.tell(accepted=(info,), resync=change == "resync")
        await asyncio.sleep(0.5)
        assert len(sink.received) == 2
        await rig.queue.wait_empty()
    assert len(sink.received) == (3 if change == "away and back" else 2)  # a result of an old epoch does not count
