"""When a route counts as refusing nearly all mail, and when that ends."""

from __future__ import annotations

from dataclasses import replace

import pytest

from smtpraft.delivery.attempt import END_OF_DATA, RCPT, Answer, Concern, Reply, answer_of, as_deferral
from smtpraft.delivery.routes import MX, Destination, parse_destination
from smtpraft.delivery.smtp.recent import FORGET_MS, RecentOutcomes, is_about_sender
from tests.rig.parts.fake_queue import FakeQueue

RELAY = parse_destination("smtp://relay.example.net")
OWN, STRANGER = "shop@example.org", "stranger@example.com"
TAKEN = answer_of(Reply(250, "2.0.0 OK"), END_OF_DATA)
NO_USER = answer_of(Reply(550, "5.1.1 <sender@example.net>: no such user"), RCPT)
FULL = answer_of(Reply(552, "5.2.2 Mailbox is full"), END_OF_DATA)
NO_RELAY = answer_of(Reply(550, "relay not permitted"), RCPT)
SEND_AS = answer_of(Reply(554, "5.2.252 SendAsDenied"), END_OF_DATA)
LATER = answer_of(Reply(451, "4.7.1 Greylisted"), RCPT)
LISTED = as_deferral(answer_of(Reply(550, "5.4.6 Too much mail"), RCPT))


class Node:
    """A node's outcomes, with a clock. Each message has a new recipient, unless one is given."""

    def __init__(self) -> None:
        self.now_ms = 0
        self.recent = RecentOutcomes(lambda: self.now_ms, lambda info: info.sender == OWN, has_routes=True)
        self._queue = FakeQueue()

    def gets(self, *answers: Answer, sender: str = OWN, to: str = "", route: Destination = RELAY) -> list[bool]:
        """Return, for each route that then refuses nearly all mail, whether it stops own mail."""
        for answer in answers:
            info = self._queue.accept([to or f"to{len(self._queue.infos)}@example.net"], sender=sender, silent=True)
            self.recent.concluded(route, info, [(info.recipients[0], answer)])
        return [run.stops_own_mail for run in self.recent.refusing().values()]


@pytest.mark.parametrize(
    ("answers", "expected"),
    [
        ([SEND_AS] * 4, []),
        ([SEND_AS] * 5, [True]),
        ([NO_RELAY] * 5, [True]),
        ([NO_USER] * 9, []),
        ([FULL] * 9, []),
        ([NO_USER] * 10, [False]),
        ([LATER] * 50, []),
        ([*[NO_RELAY] * 19, TAKEN] * 3, [True]),
        ([*[NO_RELAY] * 4, TAKEN] * 20, []),
        ([*[TAKEN] * 99, NO_USER] * 12, []),
        ([*[NO_RELAY] * 200, TAKEN, TAKEN], []),
        ([*[SEND_AS] * 200, TAKEN], []),
    ],
)
def test_a_route_refuses_nearly_all_mail(answers: list[Answer], expected: list[bool]) -> None:
    assert Node().gets(*answers) == expected


def test_one_dead_address_is_no_fault_of_its_route() -> None:
    assert Node().gets(*[NO_USER] * 50, to="gone@example.net") == []


def test_the_one_sender_that_a_relay_allows_does_not_hide_the_others() -> None:
    node = Node()
    node.gets(*[SEND_AS] * 20)
    assert node.gets(TAKEN, sender="relay@example.org") == [True]


def test_backscatter_does_not_count_and_the_mail_of_strangers_is_not_critical() -> None:
    node = Node()
    assert node.gets(*[NO_RELAY, NO_USER] * 25_000, sender="") == []
    assert node.gets(*[NO_RELAY] * 100, sender=STRANGER) == [False]


def test_all_domains_at_mx_are_one_route() -> None:
    node = Node()
    assert node.gets(*[NO_RELAY] * 50, route=replace(MX, host="0.example")) == []
    found = [node.gets(NO_RELAY, route=replace(MX, host=f"{number}.example")) for number in range(1, 5)]
    assert found == [[], [], [], [True]]


def test_refusals_are_forgotten_and_deliveries_cost_nothing_again() -> None:
    node = Node()
    node.gets(*[SEND_AS] * 5)
    node.now_ms = FORGET_MS - 1
    assert (node.gets(), node.recent.wants_deliveries) == ([True], True)
    node.now_ms = FORGET_MS
    assert (node.gets(), node.recent.wants_deliveries) == ([], False)


@pytest.mark.parametrize(("answer", "count"), [(LISTED._replace(concern=Concern.ACCOUNT), 1), (LISTED, 5)])
def test_a_relay_defers_for_our_account_until_it_takes_a_message(answer: Answer, count: int) -> None:
    node = Node()
    node.gets(*[answer] * (count - 1))
    assert node.recent.account_refusal(RELAY) is None
    assert (node.gets(answer), node.recent.account_refusal(RELAY)) == ([], answer)
    node.gets(TAKEN)
    assert node.recent.account_refusal(RELAY) is None


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("5.7.60 SMTP; Client does not have permissions to send as this sender", True),
        ("Message rejected: Email address is not verified.", True),
        ("5.7.1 <a@example.org>: Sender address rejected: not owned by user b", True),
        ("5.7.1 <sender@example.org>: Relay access denied", False),
        ("5.7.1 This looks like spam", False),
    ],
)
def test_a_refusal_of_the_sender_is_recognised(text: str, expected: bool) -> None:
    assert is_about_sender(answer_of(Reply(554, text), END_OF_DATA)) == expected
