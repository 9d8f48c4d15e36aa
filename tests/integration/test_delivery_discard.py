"""Mail to `discard:` ends at its commit, once, under the same conditions as all other mail."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from smtpraft.delivery.outcomes import UNREPORTED_MAX
from tests.integration.fake_queue import OTHER
from tests.integration.house import A, House

pytestmark = pytest.mark.virtual_time

ROUTE = ("*", "discard:")


async def begin(house: House) -> None:
    """Let the first message go, by which delivery gets to know the destination."""
    house.queue.accept([A])
    await house.queue.wait_empty()
    house.queue.outcomes.clear()


async def test_usual_mail_ends_without_being_in_memory(house: House) -> None:
    async with house.deliver(ROUTE) as delivery:
        await begin(house)
        infos = house.queue.commit([[A]] * 50)
        assert delivery.loaded == 0
        house.queue.tell(accepted=infos)  # the database shows them before their ends
        assert delivery.loaded == 0
        await house.queue.wait_empty()
        assert Counter(outcome.message for outcome in house.queue.outcomes) == {info.id: 1 for info in infos}
        assert delivery.metrics.recipients["delivered"] == 51
        assert delivery.metrics.stale_reports == 0


async def test_unusual_mail_among_it_arrives_too(house: House) -> None:
    async with house.deliver(ROUTE):
        await begin(house)
        house.queue.commit([[A], [A, "b@example.org"], [A]])
        await house.queue.wait_empty()
        assert sorted(len(outcome.results) for outcome in house.queue.outcomes) == [1, 1, 2]


async def test_no_more_is_uncommitted_than_of_other_mail(house: House) -> None:
    house.queue.commit_s = 0.05
    async with house.deliver(ROUTE) as delivery:
        await begin(house)
        infos = house.queue.commit([[A]] * (UNREPORTED_MAX + 50))
        assert delivery.loaded == 50
        await house.queue.wait_empty()
        assert Counter(outcome.message for outcome in house.queue.outcomes) == {info.id: 1 for info in infos}


async def test_nothing_ends_without_a_lease(house: House) -> None:
    async with house.deliver(ROUTE):
        await begin(house)
        house.node.lease = False
        house.queue.commit([[A]] * 3)
        await asyncio.sleep(0.1)
        assert not house.queue.outcomes
        house.node.lease = True
        await house.queue.wait_empty()
        assert len(house.queue.outcomes) == 3


async def test_a_message_that_was_elsewhere_meanwhile_is_reported_anew(house: House) -> None:
    """The report names the epoch before, and does not count."""
    house.queue.commit_s = 0.05
    async with house.deliver(ROUTE):
        await begin(house)
        (info,) = house.queue.commit([[A]])
        house.queue.move(info, OTHER)
        house.queue.move(info, info.owner)
        await house.queue.wait_empty()
        assert [outcome.epoch for outcome in house.queue.outcomes] == [info.epoch, info.epoch + 2]


async def test_a_resync_reads_nothing_that_is_on_its_way_to_its_end(house: House) -> None:
    house.queue.commit_s = 0.1
    async with house.deliver(ROUTE):
        await begin(house)
        house.queue.commit([[A]] * 5)
        house.queue.tell(resync=True)
        await house.queue.wait_empty()
        assert len(house.queue.outcomes) == 5


async def test_the_short_way_reports_and_logs_what_a_worker_does(house: House, caplog) -> None:
    caplog.set_level("INFO", "smtpraft.delivery.records")
    async with house.deliver(ROUTE):
        house.queue.accept([A])  # by a worker: the destination is not known yet
        await house.queue.wait_empty()
        house.queue.commit([[A]] * 2)
        await house.queue.wait_empty()
    first, *others = house.queue.outcomes
    assert [outcome.results for outcome in others] == [first.results] * 2
    first, *others = (line.split(" ", 2)[2] for line in caplog.messages if line.startswith("Delivery id="))
    assert others == [first] * 2
