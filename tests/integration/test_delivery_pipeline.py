"""Usual mail over a kept connection: in one round trip each, and as exactly as without it when something is unusual."""

from __future__ import annotations

import asyncio
import ssl
from collections import Counter
from collections.abc import Callable

import pytest

from smtpraft.delivery import laststep
from smtpraft.delivery.smtp import pipeline
from tests.integration.certificates import Authority, context
from tests.integration.fake_queue import CONTENT
from tests.integration.house import House
from tests.integration.sinks import DISCONNECT, HANG, OK, Rule, Sink

pytestmark = pytest.mark.virtual_time

COUNT = 30


@pytest.fixture(params=["plain", "tls"])
def tls(request: pytest.FixtureRequest) -> ssl.SSLContext | None:
    """What the sink offers with STARTTLS."""
    return context(Authority().issue("mx.example.org")) if request.param == "tls" else None


def accept(house: House, count: int = COUNT) -> list[str]:
    """Queue messages for as many recipients; return these."""
    recipients = [f"u{number}@example.org" for number in range(count)]
    for recipient in recipients:
        house.queue.accept([recipient], silent=True)
    return recipients


def once(stage: str, reply: str, at: int) -> Rule:
    """A rule that answers `reply` at the `at`-th time that a stage is reached."""
    count = 0

    def rule(what: str, said: str) -> str:
        nonlocal count
        count += what == stage
        return reply if what == stage and count == at else OK

    return rule


async def test_the_next_envelope_leaves_with_the_dot_before_it(
    house: House, monkeypatch: pytest.MonkeyPatch, tls: ssl.SSLContext | None
) -> None:
    """RFC 2920 §3.1: the end of a message's text may be followed by the next MAIL in one write."""
    written: list[bytes] = []
    write_now = laststep.write

    def watched(transport: asyncio.Transport, fd: int, data: bytes, deadline: float) -> int:
        written.append(data)
        return write_now(transport, fd, data, deadline)

    monkeypatch.setattr(laststep, "write", watched)
    recipients = accept(house)
    async with Sink(tls=tls) as sink, house.deliver(("*", sink.url), connections_per_route=1):
        await house.queue.wait_empty()
    assert [received.recipients for received in sink.received] == [[recipient] for recipient in recipients]
    assert {received.content for received in sink.received} == {CONTENT}
    assert len(sink.sessions) == 1
    envelope = b"MAIL FROM:<sender@example.net> SIZE=%d\r\nRCPT TO:<u1@example.org>\r\nDATA\r\n" % len(CONTENT)
    together = [data for data in written if len(data) >= len(CONTENT + b".\r\n" + envelope)]
    assert len(together) == COUNT - 2  # the first goes by a coroutine, and the last has none behind it
    if tls is None:
        assert together[0].partition(b"\r\n.\r\n")[2] == envelope.replace(b"u1", b"u2")


async def test_a_connection_has_no_message_waiting_that_another_could_take(house: House) -> None:
    """While fewer messages wait than there are connections, each has a connection of its own."""
    async with Sink(delay_s={"dot": 0.1}) as sink, house.deliver(("*", sink.url), connections_per_route=4):
        accept(house, 4)
        house.queue.tell(resync=True)
        await house.queue.wait_empty()
        for number in range(2):
            house.queue.accept([f"v{number}@example.org"])
        await house.queue.wait_empty()
    assert len({received.session for received in sink.received[-2:]}) == 2


@pytest.mark.parametrize("at", [2, 3, 9])
@pytest.mark.parametrize("stage", ["mail", "rcpt", "data", "dot"])
@pytest.mark.parametrize("reply", ["451 4.2.0 later", "421 4.3.2 closing", DISCONNECT, "250-2.0.0 in\r\n250 two lines"])
async def test_all_arrive_once_whatever_the_server_says_once(
    house: House, stage: str, reply: str, at: int, tls: ssl.SSLContext | None
) -> None:
    if stage == "data" and reply.startswith("250"):
        reply = "354-go\r\n354 on"
    recipients = accept(house)
    async with Sink(once(stage, reply, at), tls=tls) as sink, house.deliver(("*", sink.url), connections_per_route=1):
        await house.queue.wait_empty()
    assert Counter(received.recipients[0] for received in sink.received) == Counter(recipients)


@pytest.mark.parametrize("stage", ["mail", "rcpt", "dot"])
async def test_a_refusal_is_that_of_its_message(house: House, stage: str) -> None:
    """The envelope behind a dot has its own replies."""
    recipients = accept(house)
    async with (
        Sink(once(stage, "550 5.7.1 no", 5)) as sink,
        house.deliver(("*", sink.url), connections_per_route=1),
    ):
        await house.queue.wait_empty()
    arrived = [received.recipients[0] for received in sink.received]
    assert arrived == [recipient for recipient in recipients if recipient != "u4@example.org"]
    assert len(house.queue.bounces) == 1
    assert len(sink.sessions) == 1


@pytest.mark.parametrize("dot", [1, 2, 5], ids=["by a coroutine", "first of the pipeline", "later"])
async def test_no_dot_leaves_after_a_pause_between_the_check_and_the_write(
    house: House, monkeypatch: pytest.MonkeyPatch, dot: int, tls: ssl.SSLContext | None
) -> None:
    """The process stands still when the lease has just been checked, and has lost the lease when it wakes."""
    write, writes, woke = laststep.write, 0, asyncio.Event()

    def paused(transport: asyncio.Transport, fd: int, data: bytes, deadline: float) -> int:
        nonlocal writes
        writes += 1
        if writes == dot:
            deadline -= 2 * laststep.VALID_S  # as if the clock had gone on by so much
            house.node.lease = False
            woke.set()
        return write(transport, fd, data, deadline)

    monkeypatch.setattr(laststep, "write", paused)
    recipients = accept(house, 12)
    async with Sink(tls=tls) as sink, house.deliver(("*", sink.url), connections_per_route=1):
        await woke.wait()
        await sink.sessions[0].over.wait()
        assert len(sink.received) == dot - 1
        house.node.lease = True
        await house.queue.wait_empty()
    assert Counter(received.recipients[0] for received in sink.received) == Counter(recipients)


@pytest.mark.parametrize("question", range(1, 28, 3))
async def test_no_dot_leaves_once_the_lease_is_gone(house: House, question: int, tls: ssl.SSLContext | None) -> None:
    """Lose the lease at one question after the other: what has arrived is what was reported, and the rest follows."""

    lost = asyncio.Event()

    def on_ask(count: int) -> None:
        if count >= question:
            house.node.lease = False
            lost.set()

    house.node.on_ask = on_ask
    accept(house, 12)
    async with Sink(tls=tls) as sink, house.deliver(("*", sink.url), connections_per_route=1):
        await lost.wait()
        await asyncio.sleep(0.1)
        assert len(sink.received) == len(house.queue.outcomes) < 12
        house.node.on_ask = lambda count: None
        house.node.lease = True
        await house.queue.wait_empty()
    assert Counter(received.recipients[0] for received in sink.received) == {f"u{n}@example.org": 1 for n in range(12)}


@pytest.mark.parametrize("left", [1, 2, 3, 4, 50, len(CONTENT), len(CONTENT) + 3])
async def test_what_the_kernel_leaves_of_a_message_follows(
    house: House, monkeypatch: pytest.MonkeyPatch, left: int
) -> None:
    """`left` bytes of a message and its dot find no room in the kernel, now and then."""
    write_now = laststep.write
    count = 0

    def narrow(transport: asyncio.Transport, fd: int, data: bytes, deadline: float) -> int:
        nonlocal count
        count += 1
        whole = len(CONTENT) + len(b".\r\n")
        if count % 3 or len(data) < whole:
            return write_now(transport, fd, data, deadline)
        return write_now(transport, fd, data[: whole - left], deadline) if left < whole else 0

    monkeypatch.setattr(laststep, "write", narrow)
    recipients = accept(house)
    async with Sink() as sink, house.deliver(("*", sink.url), connections_per_route=1):
        await house.queue.wait_empty()
    assert [received.recipients[0] for received in sink.received] == recipients
    assert {received.content for received in sink.received} == {CONTENT}


async def test_a_message_does_not_wait_behind_a_silent_server(house: House, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pipeline, "PATIENCE_S", 0.2)
    recipients = accept(house)
    async with Sink(once("dot", HANG, 5)) as sink, house.deliver(("*", sink.url), connections_per_route=2):
        await house.queue.wait(lambda: len(house.queue.outcomes) == COUNT - 1)
    arrived = Counter(received.recipients[0] for received in sink.received)
    assert len(Counter(recipients) - arrived) == 1  # whose dot is not answered yet
    assert set(arrived.values()) == {1}


@pytest.mark.parametrize("taken", [0, 20])
async def test_what_the_kernel_leaves_of_a_record_follows(
    house: House, monkeypatch: pytest.MonkeyPatch, taken: int
) -> None:
    """A record holds a message, its dot and the next envelope: the kernel takes a part of every third."""
    write_now = laststep.write
    count = 0

    def narrow(transport: asyncio.Transport, fd: int, data: bytes, deadline: float) -> int:
        nonlocal count
        count += 1
        return write_now(transport, fd, data if count % 3 else data[:taken], deadline)

    monkeypatch.setattr(laststep, "write", narrow)
    recipients = accept(house)
    tls = context(Authority().issue("mx.example.org"))
    async with Sink(tls=tls) as sink, house.deliver(("*", sink.url), connections_per_route=1):
        await house.queue.wait_empty()
    assert [received.recipients[0] for received in sink.received] == recipients
    assert len(sink.sessions) == 1
    assert sink.sessions[0].secure


async def test_messages_that_are_read_from_disk_arrive_too(house: House) -> None:
    house.queue.in_memory = False
    recipients = accept(house)
    async with Sink() as sink, house.deliver(("*", sink.url), connections_per_route=1):
        await house.queue.wait_empty()
    assert [received.recipients[0] for received in sink.received] == recipients


@pytest.mark.parametrize("unusual", [lambda n: [f"u{n}@example.org", "b@example.org"], lambda n: [f"ü{n}@example.org"]])
async def test_unusual_messages_keep_their_place(house: House, unusual: Callable[[int], list[str]]) -> None:
    async with Sink() as sink, house.deliver(("*", sink.url), connections_per_route=1, messages_per_connection=7):
        for number in range(COUNT):
            house.queue.accept(unusual(number) if number % 4 == 3 else [f"u{number}@example.org"])
        await house.queue.wait_empty()
    assert [int("".join(filter(str.isdigit, received.recipients[0]))) for received in sink.received] == [*range(COUNT)]
    assert len(sink.sessions) == 5
