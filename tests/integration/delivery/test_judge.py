"""What a relay's refusals do to other mail, and when they are a trouble. test_combinations.py has the general rules."""

from __future__ import annotations

import asyncio
import itertools
import random

import pytest
from msgspec.structs import replace

from smtpraft.config import RouteSettings
from smtpraft.delivery.attempt import END_OF_DATA, MAIL, RCPT, Reply, answer_of
from smtpraft.delivery.judge import REVIEW_STEP, ROW, Judge, Words, words_of
from smtpraft.delivery.routes import Routes, parse_destination
from smtpraft.node.monitoring.condition import ROUTES_MAX
from smtpraft.spool.types import Changes
from tests.integration.delivery.office import STRANGER, TRUSTED, office_of
from tests.rig.servers.smtp_server import DISCONNECT, OK

pytestmark = pytest.mark.virtual_time

SHOP, ANN = "shop@lan.example", "ann@lan.example"
ODD = "554 5.7.44 Something new"
HOUR_S = 3600


def at_dot(reply, sender=None):
    return lambda stage, given, _: reply if stage == "dot" and sender in (None, given) else OK


async def send(office, senders, pause_s=0.1, **fields):
    for sender in senders:
        office.send(sender, f"to{len(office.sent)}", **fields)
        await asyncio.sleep(pause_s)


@pytest.mark.parametrize(
    ("reply", "failed"),
    [
        (ODD, 5),
        ("550 5.2.251 Sender throttled due to continuous errors", 0),
        ("554 Message rejected: Sending paused for this account.", 0),
        ("550 5.7.1 Daily SMTP relay limit exceeded for customer.", 0),
        ("554 5.2.2 mailbox full; STOREDRV.Submission.Exception:QuotaExceededException", 0),
        ("550 5.4.6 Unusual sending activity detected", 0),
        ("550 5.1.10 Recipient not found", 12),
        ("550 No such user here", 12),
        ("552 Message too large", 12),
    ],
)
async def test_known_words_decide_at_the_first_reply(rig, tmp_path, reply, failed):
    async with office_of(rig, tmp_path, "plain") as office:
        office.refuse = at_dot(reply, SHOP)
        await send(office, [SHOP] * 12)
        assert len(office.failed()) == failed


async def test_a_refused_sender_is_tried_ever_more_rarely_and_with_new_mail_first(rig, tmp_path):
    async with office_of(rig, tmp_path, "plain") as office:
        office.refuse = at_dot(ODD, SHOP)
        await send(office, [SHOP] * 20)
        await asyncio.sleep(HOUR_S)
        times, _, recipients = zip(*office.refusals[5:], strict=True)
        gaps = [later - earlier for earlier, later in itertools.pairwise(times)]
        assert all(1 <= gap / pause <= 1.11 for gap, pause in zip(gaps, (60, 120, 240, 480, 900, 900), strict=False))
        assert len(set(recipients)) == len(recipients) >= 7
        office.refuse = at_dot(OK)
        rig.queue.flush()
        await rig.queue.wait_empty(5)


async def test_a_burst_from_many_senders_costs_the_relay_few_refusals(rig, tmp_path):
    async with office_of(rig, tmp_path, "plain") as office:
        office.refuse = at_dot(ODD)
        await send(office, [f"app{number % 20}@lan.example" for number in range(340)], 0)
        await asyncio.sleep(120)
        assert len(office.failed()) == 5
        assert len(office.refusals) <= 66
        office.refuse = at_dot(OK)
        await rig.queue.wait_empty(300)


@pytest.mark.parametrize("has_others", [True, False])
async def test_mail_fails_after_a_day_only_if_the_route_takes_other_mail(rig, tmp_path, has_others):
    async with office_of(rig, tmp_path, "plain", delay_notice_s=0) as office:
        office.refuse = at_dot(ODD, SHOP)
        await send(office, [SHOP] * 8 + [ANN] * has_others)
        await asyncio.sleep(23.9 * HOUR_S)
        title = "The relay refuses " + (f"the mail of {SHOP}" if has_others else "nearly all mail")
        assert (len(office.failed()), (await office.status()).headline) == (5, f"{title}: 3 messages wait")
        await asyncio.sleep(HOUR_S / 2)
        assert [office.copies(info, SHOP) for info in office.failed()] == [1] * (8 if has_others else 5)


async def test_one_dead_address_holds_its_senders_other_mail_only_until_the_next_probe(rig, tmp_path):
    async with office_of(rig, tmp_path, "plain") as office:
        office.refuse = lambda stage, _, to: f"550 5.4.1 <{to}>: Denied" if stage == "rcpt" and "gone" in to else OK
        for _ in range(30):
            office.send(SHOP, "gone", "far.example")
            await asyncio.sleep(120)
        good = office.send(SHOP, "good")
        await asyncio.sleep(1)
        assert "gone" not in rig.queue.infos[good.id].recipients[0].last_reply
        await asyncio.sleep(16 * 60)
        assert office.copies(good) == 1


@pytest.mark.parametrize(("kind", "reply"), [("store", "450 4.1.1 Unverified"), ("plain", "450 4.1.2 No such domain")])
async def test_ten_deferred_addresses_are_a_trouble(rig, tmp_path, kind, reply):
    async with office_of(rig, tmp_path, kind) as office:
        office.refuse = lambda stage, *_: reply if stage == "rcpt" else OK
        await send(office, [SHOP] * 10, 120, domain="far.example")
        assert (await office.status()).level == "warning"


async def test_strangers_and_notifications_neither_count_in_a_row_nor_end_it(rig, tmp_path):
    async with office_of(rig, tmp_path, "plain") as office:
        office.refuse = lambda stage, sender, _: (
            ODD if stage == "dot" and sender not in ("", "nice@else.example") else OK
        )
        await send(office, [f"spam{number}@else.example" for number in range(7)], client=STRANGER)
        assert (len(office.failed()), (await office.status()).level) == (7, "warning")
        for number in range(8):
            await send(office, [f"app{number}@lan.example"])
            await send(office, ["nice@else.example"], client=STRANGER)
        assert len(office.failed()) == 7 + 5


async def test_a_tag_makes_no_new_sender_and_a_new_route_ends_the_pause(rig, tmp_path):
    async with office_of(rig, tmp_path, "plain") as office:
        office.refuse = lambda stage, sender, _: ODD if stage == "dot" and sender.startswith("shop") else OK
        await send(office, [sender for number in range(9) for sender in (f"shop+{number}@lan.example", ANN)])
        assert len(office.failed()) == 5
        route = RouteSettings("*", office.sink.url, send_as="relay@lan.example")
        office.delivery.configure(replace(office.delivery.settings, routes=[route]), Routes([route]))
        assert (await office.status()).level == "ok"
        await send(office, [SHOP], 1)
        assert office.copies(office.sent[-1]) == 1


@pytest.mark.parametrize("end", ["delete", "operator_holds"])
async def test_one_message_is_a_trouble_after_fifteen_minutes_while_it_waits(rig, tmp_path, end):
    async with office_of(rig, tmp_path, "plain") as office:
        office.refuse = at_dot("451 4.3.0 Not now")
        await send(office, [SHOP], 14 * 60)
        assert (await office.status()).level == "ok"
        await asyncio.sleep(61)
        assert (await office.status()).headline == "Mail does not leave by the relay: 1 message waits"
        getattr(rig.queue, end)(office.sent[0])
        assert (await office.status()).level == "ok"


async def test_refused_addresses_count_from_ten_and_are_forgotten_after_an_hour(rig, tmp_path):
    async with office_of(rig, tmp_path, "plain") as office:
        office.refuse = at_dot("550 5.1.1 Who?", SHOP)
        await send(office, [SHOP] * 9)
        assert (await office.status()).level == "ok"
        await send(office, [SHOP])
        assert (await office.status()).level == "warning"
        await asyncio.sleep(HOUR_S)
        assert ((await office.status()).level, office.delivery.judge.is_watching) == ("ok", False)


async def test_greylisting_is_a_trouble_only_after_an_hour(rig, tmp_path):
    async with office_of(rig, tmp_path, "plain") as office:
        office.refuse = at_dot("450 4.2.0 Greylisted")
        await send(office, [SHOP] * 5, 600)
        assert (await office.status()).level == "ok"
        await asyncio.sleep(HOUR_S)
        assert (await office.status()).headline.startswith("The queue ages")


async def test_mail_without_a_route_is_a_trouble_at_once(rig, tmp_path):
    async with office_of(rig, tmp_path, "plain", domain="near.example") as office:
        await send(office, [SHOP])
        (trouble,) = (await office.status()).troubles
        assert (trouble.title, "far0.example" in trouble.details[0]) == ("Mail has no route: 1 message waits", True)


async def test_the_commonest_reason_is_quoted(rig, tmp_path):
    replies = iter(["451 4.3.0 Rare", *(f"451 4.3.0 Disk {number} is gone" for number in range(3)), "451 4.3.0 Odd"])
    async with office_of(rig, tmp_path, "plain") as office:
        office.refuse = lambda stage, *_: next(replies) if stage == "dot" else OK
        await send(office, [SHOP] * 5)
        assert (await office.status()).troubles[0].details[0].endswith("451 4.3.0 Disk 0 is gone")
        office.refuse = at_dot("451 4.3.0 Disk 9 is gone")
        await asyncio.sleep(70)
        assert (await office.status()).troubles[0].details[0].endswith("Disk 0 is gone"), "an alert keeps its labels"


class Visits:
    """No destination is suspended. A review asks that once for each failure."""

    count = 0

    def __contains__(self, name):
        self.count += 1
        return False


def judge_of(rig, count):
    """Return a judge of `count` routes, a function that defers a message on one of them, and a row of messages."""
    routes = Routes([RouteSettings(f"d{number}.example", f"smtp://h{number}.example") for number in range(count)])
    judge, answer = Judge(rig.queue.now_ms, lambda _: True, random.Random(1)), answer_of(Reply(451, "No"), END_OF_DATA)
    judge.configure(routes, 60)

    def defer(info, number):
        judge.concluded(routes.destinations[number], info, [(info.recipients[0], answer)], 0)

    return judge, defer, [rig.queue.accept(["u@d0.example"], b"x", sender=SHOP, silent=True) for _ in range(ROW)]


async def test_thousands_of_failing_routes_are_reviewed_in_steps_and_none_is_left_out(rig):
    judge, defer, infos = judge_of(rig, 3000)
    for number, info in itertools.product(range(3000), infos):
        defer(replace(info, id=f"{info.id}.{number}"), number)
    steps = 3000 * 2 * ROW // REVIEW_STEP
    for _ in range(steps):
        troubles = judge.troubles(visits := Visits())
        assert 0 < visits.count <= REVIEW_STEP
    assert [each.route.host for each in troubles] == [f"h{number}.example" for number in range(3000)]
    judge.follow(Changes(0, deleted=tuple(f"{info.id}.{number}" for number in range(3000 - 1) for info in infos)))
    for _ in range(steps):
        troubles = judge.troubles()
    assert [(each.route.host, each.waiting) for each in troubles] == [("h2999.example", ROW)]


@pytest.mark.parametrize("refusing", [1, ROUTES_MAX + 1])
async def test_all_failing_routes_are_counted_and_those_that_defer_hide_none_that_refuses(rig, tmp_path, refusing):
    async with office_of(rig, tmp_path, "plain") as office:
        infos = [rig.queue.put(SHOP, ["u@d0.example"], b"x", client_host=TRUSTED, held=True) for _ in range(ROW)]
        for number, code in enumerate([451] * 2 * ROUTES_MAX + [554] * refusing):
            route, answer = parse_destination(f"smtp://h{number}.example"), answer_of(Reply(code, "No"), END_OF_DATA)
            for info in infos:
                office.delivery.judge.concluded(route, info, [(info.recipients[0], answer)], 0)
        office.delivery.judge.review()
        routes = office.own.failing_routes()
        listed = [(each.cause, each.stops_own_mail) for each in routes.listed]
        assert listed == [("other", True)] * ROUTES_MAX + [("", True)] * min(refusing, ROUTES_MAX)
        assert routes.counts == {("other", True): 2 * ROUTES_MAX, ("", True): refusing}


@pytest.mark.parametrize("end", ["done", "held", "deleted", "moved_away"])
async def test_mail_that_has_left_counts_only_where_it_has_failed_since(rig, end):
    judge, defer, infos = judge_of(rig, 2)
    for number in range(2):
        judge.follow(Changes(0, **{end: tuple(info.id for info in infos)}))
        for info in infos:
            defer(info, number)
    assert [(each.route.host, each.waiting) for each in judge.troubles()] == [("h1.example", ROW)]
    judge.follow(Changes(0, resync=True))
    assert judge.troubles() == []


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["plain", "mx"])
async def test_an_ordinary_day_is_healthy_throughout(rig, tmp_path, kind):
    rng, seen = random.Random(74), set()

    def refuse(stage, sender, recipient):
        name, _, domain = (recipient or "").partition("@")
        is_new = (sender, recipient) not in seen
        if stage != "rcpt":
            return "550 5.7.1 This looks like spam" if stage == "dot" and name == "forwarded" else OK
        seen.add((sender, recipient))
        if domain.startswith("dead"):
            return DISCONNECT if kind == "mx" else "450 4.1.2 Domain not found"
        if name.startswith(("typo", "forged", "noreply")):
            return "550 5.1.1 No such address"
        return "452 4.2.2 Over quota" if name == "full" else "451 4.7.1 Greylisted" if is_new and "grey" in name else OK

    async with office_of(rig, tmp_path, kind) as office:
        office.refuse = refuse
        for minute in range(0, 24 * 60, 4):
            number, chance = len(office.sent), rng.random()
            if minute % 600 == 200:
                for more in range(6):
                    office.send("noreply@lan.example", f"typo{number + more}")
            elif chance < 0.1:
                office.send(f"forged{number}@dead{number}.example", "forwarded", "large.example", STRANGER)
            elif chance < 0.25:
                office.send(
                    SHOP, *rng.choice([("full", "large.example"), (number, "dead1.example"), (number, "dead2.example")])
                )
            else:
                office.send(rng.choice((ANN, "noreply@lan.example")), f"{'grey' if chance < 0.45 else 'to'}{number}")
            await asyncio.sleep(240)
            assert (await office.status()).troubles == [], minute


@pytest.mark.parametrize(
    ("text", "command", "expected"),
    [
        ("5.7.60 SMTP; Client does not have permissions to send as this sender", END_OF_DATA, Words.SENDER),
        ("Message rejected: Email address is not verified.", END_OF_DATA, Words.SENDER),
        ("5.7.1 <a@example.org>: Sender address rejected: User unknown", RCPT, Words.SENDER),
        ("5.7.1 <sender@example.org>: Relay access denied", RCPT, Words.UNKNOWN),
        ("5.1.1 <sender@example.net>: no such user", RCPT, Words.ADDRESS),
        ("5.1.1 no such user", MAIL, Words.UNKNOWN),
        ("5.7.8 Invalid user name", RCPT, Words.UNKNOWN),
    ],
)
def test_what_a_refusal_is_about(text, command, expected):
    assert words_of(answer_of(Reply(554, text), command)) is expected
