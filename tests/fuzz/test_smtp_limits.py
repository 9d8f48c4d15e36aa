"""Mail that the compiled front accepts within its limits, and the invalidation of cached verdicts."""

from __future__ import annotations

import pytest

from smtpraft.cluster.commands import lane
from smtpraft.config import RuleSettings
from smtpraft.spool.types import DsnRequest, Provenance
from tests.rig.parts.people import ANN
from tests.rig.parts.session import codes

from .sessions import CHANGES, DSN, KEY, LOGIN, UNUSUAL_DSN, Directory, Side, compare, say

pytestmark = pytest.mark.skipif(not lane.COMPILED, reason="the lane is not built, or not asked for")

HOST = "127.0.0.1"
USER = {"submission": True, "local_domains": ["d"]}


def message(recipient: bytes = b"c@d", author: bytes = b"a@keyless.example") -> list[bytes]:
    """Return one transaction, as the packets of a client that waits for each reply."""
    return [b"MAIL FROM:<a@b>\r\n", b"RCPT TO:<%b>\r\n" % recipient, b"DATA\r\n", b"From: %b\r\n\r\n.\r\n" % author]


async def greeted(directory: Directory | None = None, **settings: object) -> Side:
    side = Side(has_front=True, host=HOST, recipients=directory or Directory(), **settings)
    await side.hear(LOGIN if settings.get("submission") else b"EHLO c\r\n")
    return side


@pytest.mark.parametrize("submission", [False, True], ids=["relay", "user"])
@pytest.mark.parametrize(("author", "is_signed"), [(b"a@keyless.example", False), (b"a@b", True)])
async def test_only_mail_that_needs_signing_leaves_the_lane(submission: bool, author: bytes, is_signed: bool) -> None:
    side = await greeted(keys=[KEY], submission=submission)
    say(side, *message(author=author))
    assert len(side.proposals.lane) == (not is_signed)
    await side._settle()
    assert (b"DKIM-Signature:" in side.payloads[0]) == is_signed
    assert side.server.statistics.messages_in_lane == (not is_signed)


@pytest.mark.parametrize("hides", [False, True])
async def test_the_front_and_the_session_agree_on_the_mail_of_a_user(hides: bool) -> None:
    said = [LOGIN, *message(), *message(author=b"a@b"), *message(author=b"other@b")]
    assert await compare(said, said, HOST, "nothing", keys=[KEY], hide_client_address=hides, **USER) == 2


@pytest.mark.parametrize(
    ("change", "replies", "last_recipient"),
    [
        ("nothing", [250, 250, 354, 250, 250, 250], b"c@d"),
        ("login revoked", [250, 250, 354, 421], None),
        ("grant revoked", [250, 250, 354, 250, 553, 503], None),
        ("mailbox deleted", [250, 250, 354, 250, 250, 550], None),
        ("alias added", [250, 250, 354, 250, 250, 250], b"far@away.example"),
    ],
)
async def test_a_cached_verdict_is_dropped_when_its_inputs_change(
    change: str, replies: list[int], last_recipient: bytes | None
) -> None:
    """The change happens in the middle of the second message, after the front has accepted the first."""
    side = await greeted(Directory(CHANGES[change]), **USER)
    for packet in message():
        await side.hear(packet)
    assert side.server.statistics.messages_in_lane == 1
    before = len(side.transport.said)
    for packet in (*message(b"g@d"), *message()[: 4 if last_recipient else 2]):
        await side.hear(packet)
    assert codes(side.transport.said[before:])[:6] == replies
    if last_recipient:
        assert last_recipient in side.payloads[2].partition(b"Received:")[0]


async def test_a_login_that_is_revoked_between_messages_begins_no_other() -> None:
    directory = Directory()
    side = await greeted(directory, **USER)
    for packet in message():
        await side.hear(packet)
    directory.revoked = True
    assert say(side, message()[0]).startswith(b"421 4.7.0 ")


async def test_a_foreign_author_is_refused_also_without_a_key() -> None:
    side = await greeted(foreign_from="refuse", **USER)
    assert codes(say(side, *message())) == [250, 250, 354, 550]


@pytest.mark.parametrize(
    "rule",
    [
        RuleSettings(recipient=["e@d"], refuse="550 no"),
        RuleSettings(header=["From: a@b"], add_header=["X-A: 1"]),
        RuleSettings(remove_headers=["From: a@b"]),
    ],
)
async def test_only_mail_on_which_a_rule_acts_leaves_the_lane(rule: RuleSettings) -> None:
    for packets, count in ((message(), 1), (message(b"e@d", b"a@b"), 0)):
        side = await greeted(rules=[rule])
        say(side, *packets)
        assert len(side.proposals.lane) == count
    said = [b"EHLO c\r\n", *message(), *message(b"e@d", b"a@b"), b"RSET\r\n", *message()]
    assert await compare(said, said, HOST, "nothing", rules=[rule]) <= 2


def with_parameters(parameters: bytes) -> list[bytes]:
    """Return a transaction in which only the second recipient has `parameters`."""
    packets = message()
    packets.insert(2, b"RCPT TO:<g@d>%b\r\n" % parameters)
    return packets


@pytest.mark.parametrize("level", [1, 2, 3, 6, 7])
@pytest.mark.parametrize("host", [HOST, "192.0.2.1"], ids=["trusted", "stranger"])
async def test_the_front_takes_dsn_parameters_where_the_session_does(host: str, level: int) -> None:
    for parameters in (*DSN, *UNUSUAL_DSN):
        given_back = with_parameters(parameters)
        given_back.insert(3, b"NOOP\r\n")
        said = [b"EHLO c\r\n", *with_parameters(parameters), *message(), *given_back]
        is_taken = parameters in DSN and host == HOST and level > 1
        assert await compare(said, said, host, level=level, local_domains=["d"]) == 1 + is_taken, parameters


async def test_delivery_learns_the_dsn_parameters_at_the_commit() -> None:
    side = await greeted(**USER)
    announced = side.server._queue.announced = [None]
    for packet in with_parameters(b" NOTIFY=never ORCPT=rfc822;g@d"):
        await side.hear(packet)
    info = announced[1].info()
    assert announced[1].dsn == info.dsn == DsnRequest(recipients=(("", ""), ("NEVER", "rfc822;g@d")))
    assert info.provenance == Provenance()


async def test_no_mail_is_taken_before_the_login() -> None:
    side = Side(has_front=True, host=HOST, recipients=Directory(), **USER)
    assert codes(say(side, b"EHLO c\r\n", message()[0])) == [250, 530]


async def test_a_lookup_that_takes_time_is_left_to_the_session() -> None:
    directory = Directory()
    side = await greeted(directory, **USER)
    directory.later = True
    for packet in message():
        await side.hear(packet)
    assert (side.server.statistics.messages_received, side.server.statistics.messages_in_lane) == (1, 0)


async def test_a_message_that_the_lane_gives_back_keeps_its_user(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")
    side = await greeted(**USER)
    say(side, *message())
    first = side.proposals.take(1.0)
    side.proposals.retry_all()
    assert side.proposals.take(2.0) == first
    side.commit(*first)
    [line] = [line for line in caplog.messages if line.startswith("Reception")]
    assert ANN in line


async def test_delivery_learns_the_user_at_the_commit() -> None:
    side = await greeted(**USER)
    announced = side.server._queue.announced = [None]
    for packet in message():
        await side.hear(packet)
    assert announced[1].info().auth == ANN
    info = announced[1].info()
    addresses, [part] = [recipient.address for recipient in info.recipients], info.parts
    assert announced[1].as_fast() == (info.id, info.epoch, info.sender, addresses, ANN, part.offset, part.length)
