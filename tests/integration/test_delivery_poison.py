"""Suspect mail is rehearsed before its first attempt, and a message on which a step fails is held."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from smtpraft.delivery import bounce
from smtpraft.delivery.destination import REHEARSING_MAX
from smtpraft.delivery.outcomes import UNREPORTED_MAX, Concluder
from smtpraft.errors import NotReplicated
from smtpraft.features import Feature
from smtpraft.runtime.sandbox import ForkServer, ProcessSandbox, StepFailed
from smtpraft.spool.types import DsnRequest, MessageInfo, RecipientState
from tests.integration.fake_queue import CONTENT, ME, OTHER
from tests.integration.house import House, report_of
from tests.integration.sinks import OK, Sink
from tests.waiting import until

A, B = "a@example.org", "b@example.org"
POISON = CONTENT + b"poison\r\n"
EIGHT_BIT = CONTENT.replace(b"\r\n\r\n", b"\r\nContent-Type: text/plain; charset=utf-8\r\n\r\n") + "Grüße\r\n".encode()


class Scripted:
    """A sandbox in which the step called `failing` fails on poison, but only once `go` is set."""

    isolates = True

    def __init__(self, failing: str = "rehearsal") -> None:
        self.failing = failing
        self.steps: Counter[str] = Counter()
        self.go = asyncio.Event()
        self.go.set()

    async def run(self, step, argument, blocks):
        self.steps[step.__name__] += 1
        await asyncio.sleep(0)
        text = b"".join(argument.returned.content if step.__name__ == "notification" else blocks)
        if step.__name__ == self.failing and b"poison" in text:
            await self.go.wait()
            raise StepFailed(f"{step.__name__} broke")
        return list(step(argument, blocks))


@pytest.fixture
def house(request, tmp_path) -> House:
    house = House(tmp_path)
    house.has_worker = getattr(request, "param", False)
    house.sandbox = Scripted()
    return house


def taken_over(house: House, content: bytes = CONTENT, to=(A,)) -> MessageInfo:
    return house.queue.move(house.queue.accept(to, content, owner=OTHER), ME)


async def wait_only_held(house: House, count: int = 1) -> None:
    await house.queue.wait(lambda: [info.held for info in house.queue.infos.values()] == [True] * count)


def refuses_b(stage: str, said: str) -> str:
    return "550 5.1.1 unknown" if stage == "rcpt" and B in said else OK


async def test_only_mail_that_this_process_has_not_accepted_is_rehearsed(house: House) -> None:
    house.queue.accept([A], silent=True)
    async with Sink() as sink, house.deliver(("*", sink.url)):
        await house.queue.wait_empty()
        assert house.sandbox.steps == {"rehearsal": 1}
        house.queue.commit([[A], [B]])
        await house.queue.wait_empty()
        assert house.sandbox.steps == {"rehearsal": 1}
        taken_over(house)
        await house.queue.wait_empty()
    assert house.sandbox.steps == {"rehearsal": 2}
    assert len(sink.received) == 4


async def test_rehearsed_mail_keeps_its_order(house: House) -> None:
    addresses = [f"r{number}@example.org" for number in range(3 * REHEARSING_MAX)]
    for address in addresses:
        house.queue.accept([address], silent=True)
    async with Sink() as sink, house.deliver(("*", sink.url), connections_per_route=1):
        await house.queue.wait_empty()
    assert [received.recipients[0] for received in sink.received] == addresses
    assert len(sink.sessions) == 1


async def test_a_message_for_many_destinations_is_rehearsed_once(house: House, tmp_path) -> None:
    async with Sink() as sink, house.deliver(("example.org", sink.url), ("*", f"maildir:{tmp_path}/box")):
        taken_over(house, to=(A, "c@example.net"))
        await house.queue.wait_empty()
    assert house.sandbox.steps == {"rehearsal": 1}


async def test_other_mail_is_delivered_while_poison_is_rehearsed(house: House, caplog) -> None:
    house.sandbox.go.clear()
    async with Sink() as sink, house.deliver(("*", sink.url), connections_per_route=1):
        poison = taken_over(house, POISON)
        for _ in range(2 * REHEARSING_MAX):
            taken_over(house)
        await house.queue.wait(lambda: list(house.queue.infos) == [poison.id])
        house.sandbox.go.set()
        await wait_only_held(house)
    assert house.queue.poison == {poison.id: "held as poison: rehearsal broke"}
    assert len(sink.received) == 2 * REHEARSING_MAX
    assert f"`smtpraft queue release {poison.id}`" in caplog.text


async def test_released_poison_is_rehearsed_again(house: House) -> None:
    async with Sink() as sink, house.deliver(("*", sink.url)):
        poison = taken_over(house, POISON)
        await wait_only_held(house)
        house.queue.release(poison)
        await wait_only_held(house)
        assert not sink.received
        house.sandbox.failing = ""
        house.queue.release(poison)
        await house.queue.wait_empty()
    assert house.sandbox.steps == {"rehearsal": 3}
    assert len(sink.received) == 1


async def test_beside_an_older_release_poison_is_held_without_the_mark(house: House) -> None:
    house.level = Feature.POISON - 1
    async with Sink() as sink, house.deliver(("*", sink.url)):
        taken_over(house, POISON)
        await wait_only_held(house)
    assert not house.queue.poison


@pytest.mark.virtual_time
async def test_a_hold_is_repeated_until_the_cluster_takes_it(house: House, monkeypatch) -> None:
    refusals, hold_poison = [NotReplicated("no leader")] * 3, house.queue.hold_poison

    async def refuses_at_first(*arguments):
        if refusals:
            raise refusals.pop()
        await hold_poison(*arguments)

    monkeypatch.setattr(house.queue, "hold_poison", refuses_at_first)
    async with Sink() as sink, house.deliver(("*", sink.url)):
        taken_over(house, POISON)
        await wait_only_held(house)
    assert house.sandbox.steps == {"rehearsal": 1}


async def test_a_message_that_moves_away_during_its_rehearsal_is_not_held(house: House) -> None:
    house.sandbox.go.clear()
    async with Sink() as sink, house.deliver(("*", sink.url)) as delivery:
        poison = taken_over(house, POISON)
        await until(lambda: house.sandbox.steps)
        house.queue.move(poison, OTHER)
        house.sandbox.go.set()
        await until(lambda: not delivery.loaded)
    assert not house.queue.infos[poison.id].held


async def test_a_message_that_cannot_be_converted_is_held_and_the_connection_goes_on(house: House) -> None:
    house.sandbox.failing = "conversion"
    async with Sink(extensions=("PIPELINING",)) as sink, house.deliver(("*", sink.url), connections_per_route=1):
        poison = taken_over(house, EIGHT_BIT + b"poison\r\n")
        taken_over(house, EIGHT_BIT)
        await wait_only_held(house)
    assert list(house.queue.poison) == [poison.id]
    assert [received.content.isascii() for received in sink.received] == [True]
    assert len(sink.sessions) == 1


async def test_if_no_bounce_can_be_written_only_the_deliveries_are_recorded(house: House) -> None:
    house.sandbox.failing = "notification"
    async with Sink(refuses_b) as sink, house.deliver(("*", sink.url)):
        poison = taken_over(house, POISON, (A, B))
        await house.queue.wait(lambda: bool(house.queue.outcomes))
        info = house.queue.infos[poison.id]
        assert info.held
        assert [recipient.state for recipient in info.recipients] == [RecipientState.DELIVERED, RecipientState.QUEUED]
        house.sandbox.failing = ""
        house.queue.release(poison)
        await house.queue.wait_empty()
    assert len(sink.received) == 1
    assert report_of(house)["Final-Recipient"] == f"rfc822; {B}"


async def test_a_delivered_message_is_not_held_for_its_notification(house: House, tmp_path, caplog) -> None:
    house.sandbox.failing = "notification"
    async with house.deliver(("*", f"maildir:{tmp_path}/box")):
        house.queue.accept([A], POISON, dsn=DsnRequest(recipients=(("SUCCESS", ""),)))
        await house.queue.wait_empty()
    assert not house.queue.poison
    assert "the sender is not notified of a delivery" in caplog.text


@pytest.mark.virtual_time
async def test_notifications_that_are_being_written_count_as_unreported(house: House) -> None:
    house.sandbox.failing = "notification"
    house.sandbox.go.clear()
    async with Sink(refuses_b) as sink, house.deliver(("*", sink.url), connections_per_route=1):
        for _ in range(UNREPORTED_MAX + 20):
            taken_over(house, POISON, (A, B))
        await asyncio.sleep(1)
        assert len(sink.received) == UNREPORTED_MAX
        house.sandbox.go.set()
        await wait_only_held(house, UNREPORTED_MAX + 20)


async def test_an_error_while_recording_holds_the_message_and_not_the_node(house: House, monkeypatch) -> None:
    monkeypatch.setattr(Concluder, "_delivered", lambda *_: 1 // 0)
    async with Sink() as sink, house.deliver(("*", sink.url)):
        poison = taken_over(house)
        await wait_only_held(house)
    assert house.queue.poison == {poison.id: "held as poison: recording an attempt raised an error"}


async def test_all_steps_run_in_real_children(house: House, monkeypatch) -> None:
    monkeypatch.setattr(bounce, "notification", None)
    monkeypatch.setattr("smtpraft.delivery.content.mime.fitted", None)
    house.sandbox = ProcessSandbox(ForkServer())
    try:
        async with Sink(refuses_b, extensions=()) as sink, house.deliver(("*", sink.url)):
            taken_over(house, EIGHT_BIT + "Grüße\r\n".encode() * 20_000, (A, B))
            await house.queue.wait_empty()
    finally:
        house.sandbox.close()
    assert sink.received[0].content.isascii()
    assert report_of(house)["Status"] == "5.1.1"
