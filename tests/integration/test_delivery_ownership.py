"""Only the owner of a message sends it, while it holds the lease and can record the result."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from msgspec.structs import replace

from smtpraft.delivery.outcomes import UNREPORTED_MAX
from smtpraft.spool.types import MessageInfo
from tests.integration.fake_queue import ME, OTHER
from tests.integration.house import A, House
from tests.integration.sinks import HANG, OK, Sink
from tests.waiting import until


@pytest.mark.virtual_time
async def test_a_message_owned_elsewhere_is_not_sent(house: House) -> None:
    async with Sink() as sink, house.deliver(("*", sink.url)):
        house.queue.accept([A], owner=OTHER)
        house.queue.accept(["mine@example.org"])
        await house.queue.wait_empty()
        await asyncio.sleep(0.1)
        assert [r.recipients for r in sink.received] == [["mine@example.org"]]


@pytest.mark.virtual_time
async def test_a_message_taken_over_is_sent(house: House) -> None:
    async with Sink() as sink, house.deliver(("*", sink.url)):
        info = house.queue.accept([A], owner=OTHER)
        house.queue.move(info, ME)
        await house.queue.wait_empty()
        assert len(sink.received) == 1
        assert house.queue.outcomes[0].epoch == 2


@pytest.mark.virtual_time
async def test_a_resync_reads_everything_again(house: House) -> None:
    async with Sink() as sink, house.deliver(("*", sink.url)):
        house.queue.accept([A])
        await house.queue.wait_empty()
        infos = [house.queue.accept([A], owner=OTHER, silent=True) for _ in range(700)]
        for info in infos:
            house.queue.infos[info.id] = replace(info, owner=ME, epoch=2)
        house.queue.tell(resync=True)
        await house.queue.wait_empty()
        assert len(sink.received) == 701


@pytest.mark.parametrize("how", ["moved", "held", "deleted", "resync"])
@pytest.mark.virtual_time
async def test_an_attempt_stops_short_of_the_dot_when_the_message_changes_hands(house: House, how: str) -> None:
    info: MessageInfo | None = None

    def rule(stage: str, said: str) -> str:
        nonlocal info
        if stage == "data" and info is not None:
            match how:
                case "moved":
                    house.queue.move(info, OTHER)
                case "held":
                    house.queue.operator_holds(info)
                case "deleted":
                    house.queue.delete(info)
                case "resync":
                    moved = house.queue.infos[info.id]
                    house.queue.infos[info.id] = replace(moved, owner=OTHER, epoch=2)
                    house.queue.tell(resync=True)
        return OK

    async with Sink(rule) as sink, house.deliver(("*", sink.url)) as delivery:
        info = house.queue.accept([A])
        await sink.wait(lambda: bool(sink.sessions) and sink.sessions[0].over.is_set())
        await asyncio.sleep(0.1)
        assert not sink.received
        assert not house.queue.outcomes
        assert b"\r\n.\r\n" not in sink.sessions[0].got
        assert delivery.metrics.abandoned == 1
        assert delivery.loaded == 0
        if how == "held":
            rule_info, info = info, None
            house.queue.release(rule_info)
            await house.queue.wait_empty()
            assert len(sink.received) == 1


@pytest.mark.virtual_time
async def test_a_message_that_moved_while_its_dot_was_unanswered_does_not_count(house: House) -> None:
    info: MessageInfo | None = None

    def rule(stage: str, said: str) -> str:
        if stage == "dot" and info is not None:
            house.queue.move(info, OTHER)
        return OK

    async with Sink(rule) as sink, house.deliver(("*", sink.url)) as delivery:
        info = house.queue.accept([A])
        await sink.wait_received(1)
        await asyncio.sleep(0.05)
        assert delivery.metrics.stale_reports == 1
        assert house.queue.infos[info.id].owner == OTHER
        assert delivery.loaded == 0
        back, info = info, None
        house.queue.move(back, ME)
        await house.queue.wait_empty()
        assert len(sink.received) == 2


@pytest.mark.virtual_time
@pytest.mark.parametrize("how", ["moved", "snapshot", "resync with a lease"])
async def test_a_lost_lease_is_logged_with_each_message_that_may_arrive_twice(
    house: House, caplog: pytest.LogCaptureFixture, how: str
) -> None:
    """Not with one that is recorded, nor with one that was never begun."""
    dots = iter([OK, HANG])

    def rule(stage: str, said: str) -> str:
        return next(dots) if stage == "dot" else OK

    async with Sink(rule) as sink, house.deliver(("*", sink.url), connections_per_route=1):
        house.queue.accept([A])
        await house.queue.wait_empty()
        under_way = house.queue.accept([A])
        await asyncio.sleep(1)
        waiting = house.queue.accept([A])
        house.node.lease = how == "resync with a lease"
        if how == "moved":
            house.queue.tell(moved_away=(under_way.id, waiting.id))
        else:
            house.queue.tell(resync=True)
        await asyncio.sleep(1)
    named = [record.args[0] for record in caplog.records if record.getMessage().startswith("lease lost id=")]
    assert named == ([] if house.node.lease else [under_way.id])


@pytest.mark.virtual_time
async def test_a_report_that_did_not_count_makes_us_read_the_message_again(house: House) -> None:
    """Its epoch rose without our being told: what counts is what the queue says."""
    info: MessageInfo | None = None

    def rule(stage: str, said: str) -> str:
        nonlocal info
        if stage == "dot" and info is not None:
            moved = house.queue.infos[info.id]
            house.queue.infos[info.id] = replace(moved, epoch=2)
            info = None
        return OK

    async with Sink(rule) as sink, house.deliver(("*", sink.url)):
        info = house.queue.accept([A])
        await house.queue.wait_empty()
        assert [o.epoch for o in house.queue.outcomes] == [1, 2]
        assert len(sink.received) == 2


@pytest.mark.virtual_time
async def test_nothing_is_begun_without_a_lease(house: House) -> None:
    house.node.lease = False
    async with Sink() as sink, house.deliver(("*", sink.url)):
        house.queue.accept([A])
        await asyncio.sleep(0.2)
        assert not sink.sessions
        house.node.lease = True
        await house.queue.wait_empty()
        house.node.lease = False
        house.queue.accept([A])
        await asyncio.sleep(0.2)
        assert len(sink.received) == 1
        house.node.lease = True
        await house.queue.wait_empty()


@pytest.mark.virtual_time
async def test_nothing_is_begun_that_could_not_be_recorded(house: House) -> None:
    """The lease lasts on for a while without a majority; what is sent then is sent again by who takes it over."""
    house.node.contact = False
    async with Sink() as sink, house.deliver(("*", sink.url)):
        for _ in range(20):
            house.queue.accept([A])
        await asyncio.sleep(0.2)
        assert not sink.sessions
        house.node.contact = True
        await house.queue.wait_empty()
        assert len(sink.received) == 20


@pytest.mark.parametrize("comes_back", [True, False])
@pytest.mark.virtual_time
async def test_the_dot_waits_for_a_majority(house: House, comes_back: bool) -> None:
    def rule(stage: str, said: str) -> str:
        if stage == "data" and len(sink.sessions) == 1:
            house.node.contact = False
        return OK

    async with Sink(rule) as sink, house.deliver(("*", sink.url)):
        house.queue.accept([A])
        await sink.wait(lambda: bool(sink.sessions) and "DATA" in sink.sessions[0].commands)
        await asyncio.sleep(0.1)
        assert not sink.received
        if not comes_back:
            house.node.lease = False
            await sink.sessions[0].over.wait()
            assert b"\r\n.\r\n" not in sink.sessions[0].got
            house.node.lease = True
        house.node.contact = True
        await house.queue.wait_empty()
        assert len(sink.received) == 1
        assert len(sink.sessions) == (1 if comes_back else 2)


async def test_a_lease_lost_just_before_the_dot_keeps_the_dot(house: House) -> None:
    def rule(stage: str, said: str) -> str:
        if stage == "text" and not house.queue.outcomes and len(sink.sessions) == 1:
            house.node.lease = False
        return OK

    content = [b"Subject: x\r\n\r\n", *[b"x" * 998 + b"\r\n"] * 20_000]
    async with Sink(rule) as sink, house.deliver(("*", sink.url)):
        house.queue.accept([A], content)
        await sink.wait(lambda: bool(sink.sessions) and sink.sessions[0].over.is_set())
        assert not sink.received
        assert not house.queue.outcomes
        house.node.lease = True
        await house.queue.wait_empty()
        assert len(sink.received) == 1


@pytest.mark.virtual_time
async def test_a_lost_lease_stops_a_maildir_too(house: House, tmp_path: Path) -> None:
    async with house.deliver(("*", f"maildir://{tmp_path}/{{local_part}}")):
        # The first question lets it begin, the second is asked before the rename.
        house.node.on_ask = lambda count: setattr(house.node, "lease", not tmp_path.joinpath("a", "tmp").exists())
        house.queue.accept([A])
        await until(tmp_path.joinpath("a", "tmp").exists)
        await asyncio.sleep(0.1)
        assert not list(tmp_path.joinpath("a", "new").iterdir())
        assert not list(tmp_path.joinpath("a", "tmp").iterdir())
        assert not house.queue.outcomes
        house.node.on_ask = lambda count: None
        house.node.lease = True
        await house.queue.wait_empty()
        assert len(list(tmp_path.joinpath("a", "new").iterdir())) == 1


@pytest.mark.virtual_time
async def test_few_results_are_ever_uncommitted(house: House) -> None:
    """Q5: that many messages can be sent twice when this node dies."""
    house.queue.commit_s = 0.1
    most = 0

    def rule(stage: str, said: str) -> str:
        nonlocal most
        if stage == "dot":
            most = max(most, len(sink.received) + 1 - len(house.queue.ended))
        return OK

    async with Sink(rule) as sink, house.deliver(("*", sink.url)):
        for _ in range(600):
            house.queue.accept([A])
        await house.queue.wait_empty()
        assert len(sink.received) == 600
        assert most <= UNREPORTED_MAX + 8
