"""What a sender hears of his message: what he asked for, and a delay; and what the next server is asked to tell him."""

from __future__ import annotations

import email
import smtplib
from collections.abc import Callable, Sequence
from email.message import Message
from email.utils import parsedate_to_datetime
from pathlib import Path

import pytest

from smtpraft.delivery import reporter
from smtpraft.delivery.outcomes import UNREPORTED_MAX
from smtpraft.features import Feature
from smtpraft.spool.reports import fits_one_command
from smtpraft.spool.types import DsnRequest, RecipientState
from tests.integration.house import House
from tests.integration.sinks import EXTENSIONS, OK, Sink
from tests.integration.test_serve import served
from tests.waiting import until_blocking

A, B = "a@example.org", "b@example.org"
ASKED = DsnRequest("HDRS", "QQ+2B1", (("SUCCESS,FAILURE", "rfc822;Old+2BA@example.org"), ("NEVER", "")))


@pytest.fixture
def house(tmp_path: Path) -> House:
    return House(tmp_path)


def told(bounce: bytes) -> tuple[Message, list[Message]]:
    """Return a notification, and the groups of fields in its report: of the message, then of each recipient."""
    message = email.message_from_bytes(bounce)
    [report] = [part for part in message.walk() if part.get_content_type() == "message/delivery-status"]
    groups = report.get_payload()
    assert isinstance(groups, list)
    return message, [group for group in groups if isinstance(group, Message)]


def refuses(code: str) -> Callable[[str, str], str]:
    return lambda stage, said: code if stage == "rcpt" else OK


async def test_a_server_that_knows_dsn_is_asked_to_tell_the_sender(house: House) -> None:
    """RFC 3461 §5.2.1."""
    async with Sink(extensions=(*EXTENSIONS, "DSN")) as sink, house.deliver(("*", sink.url)):
        house.queue.accept([A, B], dsn=ASKED)
        house.queue.accept([A])
        await house.queue.wait_empty()
        commands = [command for session in sink.sessions for command in session.commands]
    assert any(command.endswith(" RET=HDRS ENVID=QQ+2B1") for command in commands)
    assert f"RCPT TO:<{A}> NOTIFY=SUCCESS,FAILURE ORCPT=rfc822;Old+2BA@example.org" in commands
    assert f"RCPT TO:<{B}> NOTIFY=NEVER" in commands
    assert f"RCPT TO:<{A}>" in commands
    assert house.queue.bounces == []


async def test_of_another_server_the_sender_hears_that_it_has_the_message(house: House) -> None:
    """RFC 3461 §5.2.2, RFC 3464 §2.3.3."""
    async with Sink() as sink, house.deliver(("*", sink.url)):
        house.queue.accept([A, B], dsn=ASKED)
        await house.queue.wait_empty()
    assert "NOTIFY" not in sink.received[0].mail_parameters
    [(_, bounce)] = house.queue.bounces
    message, [about, recipient] = told(bounce)
    assert message["Subject"] == "Successful Mail Delivery Report"
    assert about["Original-Envelope-Id"] == "QQ+1"
    assert recipient["Original-Recipient"] == "rfc822; Old+A@example.org"
    assert (recipient["Final-Recipient"], recipient["Action"]) == (f"rfc822; {A}", "relayed")


async def test_the_dates_of_a_notification_are_wall_clock_time(house: House) -> None:
    house.queue.wall_ahead_ms = 7_200_000
    async with Sink(refuses("451 4.3.0 later")) as sink, house.deliver(("*", sink.url), delay_notice_s=0.1) as delivery:
        accepted_s = (house.queue.accept([A]).accepted_ms + house.queue.wall_ahead_ms) // 1000
        await house.queue.wait(lambda: bool(house.queue.bounces))
    message, [about, recipient] = told(house.queue.bounces[0][1])
    dates = (about["Arrival-Date"], message["Date"], recipient["Will-Retry-Until"])
    arrival_s, date_s, until_s = (parsedate_to_datetime(date).timestamp() for date in dates)
    assert (arrival_s, until_s) == (accepted_s, accepted_s + delivery.settings.expire_s)
    assert date_s >= accepted_s


async def test_a_mailbox_of_ours_is_a_delivery(house: House) -> None:
    async with house.deliver():
        house.queue.accept([A, B], dsn=ASKED)
        await house.queue.wait_empty()
    [(_, bounce)] = house.queue.bounces
    assert [group["Action"] for group in told(bounce)[1]] == [None, "delivered"]


async def test_nobody_hears_of_a_failure_that_he_did_not_want_to_know(house: House) -> None:
    async with Sink(refuses("550 5.1.1 no")) as sink, house.deliver(("*", sink.url)) as delivery:
        house.queue.accept([A, B], b"Subject: x\r\n\r\nthe text\r\n", dsn=ASKED)
        house.queue.accept([B], dsn=DsnRequest(recipients=(("NEVER", ""),)))
        await house.queue.wait_empty()
        assert delivery.metrics.dead_letters == 0
    [(_, bounce)] = house.queue.bounces
    _, [_, recipient] = told(bounce)
    assert (recipient["Original-Recipient"], recipient["Action"]) == ("rfc822; Old+A@example.org", "failed")
    assert b"the text" not in bounce  # RET=HDRS


async def test_a_delay_is_told_once_to_those_who_want_to_know(house: House) -> None:
    async with (
        Sink(refuses("451 4.7.1 later")) as sink,
        house.deliver(("*", sink.url), retry_s=[0.1], expire_s=3600.0, delay_notice_s=0.3),
    ):
        info = house.queue.accept([A, B], dsn=DsnRequest(recipients=(("DELAY", ""), ("FAILURE", ""))))
        for sender, notify in (("", ""), ("x@example.net", "NEVER")):
            house.queue.accept([A], sender=sender, dsn=DsnRequest(recipients=((notify, ""),)))
        await sink.wait(lambda: all(m.recipients[0].attempts >= 8 for m in house.queue.infos.values()), 20)
    [(about, bounce)] = house.queue.bounces
    assert about == info.id
    message, [_, recipient] = told(bounce)
    assert message["Subject"] == "Delayed Mail (still being retried)"
    assert (recipient["Final-Recipient"], recipient["Action"]) == (f"rfc822; {A}", "delayed")
    assert recipient["Will-Retry-Until"]


async def test_an_older_node_in_the_cluster_keeps_all_as_it_was(house: House) -> None:
    house.level = Feature.NOTICES - 1
    async with (
        Sink(refuses("451 4.7.1 later")) as sink,
        house.deliver(("*", sink.url), retry_s=[0.1], expire_s=3600.0, delay_notice_s=0.2),
    ):
        house.queue.accept([A])
        await sink.wait(lambda: all(m.recipients[0].attempts >= 6 for m in house.queue.infos.values()), 20)
    assert house.queue.bounces == []


@pytest.mark.nodes
def test_a_real_node_takes_the_wish_and_fulfils_it(tmp_path: Path) -> None:
    def reports() -> list[bytes]:
        mails = [path.read_bytes() for path in (tmp_path / "smtpraft-data/mail/example.net").rglob("new/*")]
        return [mail for mail in mails if b"multipart/report" in mail]

    with served(tmp_path) as node:
        port, _ = node.serving()

        def offered() -> bool:
            with smtplib.SMTP("127.0.0.1", port, timeout=20) as client:
                client.ehlo()
                return client.has_extn("dsn")

        until_blocking(offered)
        with smtplib.SMTP("127.0.0.1", port, timeout=20) as client:
            wishes = ["NOTIFY=SUCCESS", "ORCPT=rfc822;was@example.org"]
            client.sendmail("me@example.net", [A], b"Subject: x\r\n\r\n", ["ENVID=e1"], wishes)
        until_blocking(reports)
    [report] = reports()
    _, [about, recipient] = told(report)
    assert (about["Original-Envelope-Id"], recipient["Action"]) == ("e1", "delivered")
    assert recipient["Original-Recipient"] == "rfc822; was@example.org"


# The recipients of a notification

Found = Callable[[Sequence[str] | None], None]


def refuses_a(stage: str, said: str) -> str:
    return "550 5.1.1 unknown" if stage == "rcpt" and A in said else OK


async def test_a_failure_is_recorded_only_once_the_sender_can_be_looked_up(house: House) -> None:
    answers = [None, ("ann@example.net", "ben@example.net")]
    house.find_recipients = lambda _, found: found(answers.pop(0))
    async with Sink(refuses_a) as sink, house.deliver(("*", sink.url)):
        house.queue.accept([A, B])
        await house.queue.wait_empty()
    delivery, first, second = house.queue.outcomes
    assert [result.state for result in delivery.results] == [RecipientState.DELIVERED]
    assert [result.state for result in first.results] == [RecipientState.DEFERRED]
    assert (first.results[0].status, first.bounce) == ("4.4.3", b"")
    assert [result.state for result in second.results] == [RecipientState.FAILED]
    assert second.bounce_recipients == ("ann@example.net", "ben@example.net")
    assert len(house.queue.bounces) == len(sink.received) == 1


async def test_a_lookup_that_always_fails_ends_in_a_notification_to_the_sender(house: House) -> None:
    def broken(address: str, found: Found) -> None:
        raise RuntimeError("a bug")

    house.find_recipients = broken
    async with Sink(refuses_a) as sink, house.deliver(("*", sink.url), expire_s=100):
        house.queue.accept([A])
        await house.queue.wait(lambda: bool(house.queue.outcomes))
        assert not house.queue.bounces
        house.queue.offset_ms += 200_000
        await house.queue.wait_empty()
    assert len(house.queue.bounces) == 1
    assert house.queue.outcomes[-1].bounce_recipients == ()


async def test_a_delivery_is_reported_although_the_lookup_fails(house: House) -> None:
    house.find_recipients = lambda _, found: found(None)
    async with Sink() as sink, house.deliver(("*", sink.url)):
        house.queue.accept([A, B], dsn=ASKED)
        await house.queue.wait_empty()
    assert len(house.queue.bounces) == len(sink.received) == 1


async def test_lookups_without_an_answer_do_not_stop_other_mail(house: House, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reporter, "LOOKUP_QUICK_S", 0.01)
    monkeypatch.setattr(reporter, "LOOKUP_SLOW_S", 3600)
    house.find_recipients = lambda _, found: None
    async with Sink(refuses_a) as sink, house.deliver(("*", sink.url), retry_s=[3600]):
        for _ in range(UNREPORTED_MAX + 20):
            house.queue.accept([A])
        house.queue.accept([B])
        await sink.wait_received(1)
    assert all(result.state is not RecipientState.FAILED for each in house.queue.outcomes for result in each.results)


async def test_recipients_that_do_not_fit_an_entry_are_left_out(house: House) -> None:
    members = [f"{number}{'x' * 300}@example.net" for number in range(4000)]
    house.find_recipients = lambda _, found: found(members)
    async with Sink(refuses_a) as sink, house.deliver(("*", sink.url)):
        house.queue.accept([A])
        await house.queue.wait_empty()
    [outcome] = house.queue.outcomes
    assert fits_one_command(outcome)
    assert outcome.bounce_recipients == tuple(members[:2000])
