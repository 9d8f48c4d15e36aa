"""The front and the session give a message the same `HeaderSummary`, and it stays on the fast path."""

from __future__ import annotations

from random import Random

import pytest

from smtpraft.cluster.base.entry_format import COMMAND_HEADER_BYTES
from smtpraft.cluster.commands import lane
from smtpraft.config import RuleSettings
from smtpraft.features import Feature
from smtpraft.smtp.handler import MailHandler
from smtpraft.spool import commands
from smtpraft.spool.types import HeaderSummary

from .sessions import Side, compare, from_field, say

pytestmark = pytest.mark.skipif(not lane.COMPILED, reason="the lane is not built, or not asked for")

TRUSTED, STRANGER = "127.0.0.1", "192.0.2.1"
HEADER = b'From: "Shop" <billing@example.com>\r\nSubject: Your\r\n invoice\r\n'
KEY = b"Idempotency-Key: invoice-7; any-text\r\n"


def message(header: bytes, parameters: bytes = b"") -> list[bytes]:
    return [b"MAIL FROM:<a@b>\r\nRCPT TO:<c@d>%b\r\nDATA\r\n" % parameters, header + b"\r\ntext\r\n.\r\n"]


async def accepted(host: str, header: bytes, **settings: object) -> commands.Header:
    side = Side(has_front=True, host=host, local_domains=["d"], **settings)
    for packet in (b"EHLO c\r\n", *message(header)):
        await side.hear(packet)
    decoded = commands.decode(side.payloads[0][COMMAND_HEADER_BYTES:])
    assert not isinstance(decoded, commands.Refusal)
    return decoded[1]


@pytest.mark.parametrize("record_subjects", [False, True])
async def test_the_front_and_the_session_agree_on_any_author(record_subjects: bool) -> None:
    random = Random(1)
    headers = [from_field(random) + b"\r\nSubject: %b\r\n" % (b"\xe9" * (7 * count % 300)) for count in range(150)]
    said = [b"EHLO c\r\n", *(packet for header in headers for packet in message(header))]
    assert await compare(said, said, STRANGER, local_domains=["d"], record_subjects=record_subjects) == len(headers)


@pytest.mark.parametrize("parameters", [b"", b" NOTIFY=NEVER"])
async def test_mail_with_a_summary_is_proposed_in_the_lane(parameters: bytes) -> None:
    side = Side(has_front=True, host=TRUSTED, record_subjects=True)
    say(side, b"EHLO c\r\n", *message(HEADER, parameters))
    assert len(side.proposals.lane) == 1
    said = [b"EHLO c\r\n", *message(HEADER, parameters)]
    assert await compare(said, said, TRUSTED, record_subjects=True) == 1


@pytest.mark.parametrize(
    ("host", "settings", "summary"),
    [
        (STRANGER, {}, HeaderSummary("billing@example.com")),
        (STRANGER, {"record_subjects": True}, HeaderSummary("billing@example.com", "", b"Your invoice")),
        (TRUSTED, {}, HeaderSummary("billing@example.com", "invoice-7")),
        (TRUSTED, {"rules": [RuleSettings(set_from="x@d")]}, HeaderSummary("billing@example.com", "invoice-7")),
    ],
    ids=["a stranger has no key", "subjects", "a trusted client", "before rules"],
)
async def test_the_log_has_what_the_client_sent(host: str, settings: dict[str, object], summary: HeaderSummary) -> None:
    header = await accepted(host, HEADER + KEY, **settings)
    assert isinstance(header, commands.SummaryAcceptHeader)
    assert header.summary == summary


async def test_an_author_who_is_the_sender_is_not_repeated() -> None:
    assert type(await accepted(STRANGER, b"From: Ann <a@b>\r\nSubject: x\r\n")) is commands.FullAcceptHeader


async def test_nothing_new_is_written_below_its_level() -> None:
    settings = {"level": Feature.AUTHORS - 1, "record_subjects": True}
    assert type(await accepted(STRANGER, HEADER + KEY, **settings)) is commands.FullAcceptHeader
    assert type(await accepted(TRUSTED, HEADER + KEY, **settings)) is commands.KeyedAcceptHeader


@pytest.mark.parametrize("author", [b"x@y", b'"Doe, Jane" <x@y>', b"=?utf-8?q?Zo=C3=AB?=\r\n <x@y>"])
async def test_the_front_reads_a_usual_author_without_python(author: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(MailHandler, "summary_for")
    header = await accepted(STRANGER, b"From: %b\r\n" % author)
    assert isinstance(header, commands.SummaryAcceptHeader)
    assert header.summary == HeaderSummary("x@y")
