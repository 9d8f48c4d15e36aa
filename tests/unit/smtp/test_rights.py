"""What a client that may relay may say and a stranger may not, and what becomes of it."""

from __future__ import annotations

import pytest

from .peer import MAIL, Peer, codes

pytestmark = pytest.mark.usefixtures("engine")

STRANGER = "192.0.2.9"

SENDERS = {
    "a@example.org": "a@example.org",
    "a@example.org SIZE=10": "a@example.org",
    "< a@example.org >": "a@example.org",
    "<root>": "root@mx.test",
    "root": "root@mx.test",
    "<postmaster>": "postmaster@mx.test",
    "<a@example.org.>": "a@example.org",
    "Scanner <scan@example.org> BODY=8BITMIME": "scan@example.org",
    '"Scanner, 2nd floor" <scan@example.org>': "scan@example.org",
}
RECIPIENTS = {
    "b@example.net": "b@example.net",
    "< b@example.net >": "b@example.net",
    "<<b@example.net>>": "b@example.net",
    '"b@example.net"': "b@example.net",
    "'b@example.net' <b@example.net>": "b@example.net",
    "<try..this..0511@example.net>": '"try..this..0511"@example.net',
    "<user.@example.net>": '"user."@example.net',
    "<b@example.net.>": "b@example.net",
    "<root>": "root@mx.test",
    "root": "root@mx.test",
    "postmaster": "ops@example.org",
    "<postmaster>": "ops@example.org",
    "<b%far.example@example.net>": "b%far.example@example.net",
}
NOBODY = ["", "<", "< >", "a b", "<a@b", "<a@b,c@d>", "<a@b@c>", "a@b <c@d>", "<a@b> x", "<a@>", "@b", "<@b>"]


@pytest.mark.parametrize(("written", "meant"), SENDERS.items())
async def test_a_sender_as_old_programs_write_it(written: str, meant: str) -> None:
    peer = Peer()
    said = b"EHLO c\r\nMAIL FROM: " + written.encode() + b"\r\nRCPT TO:<b@c>\r\nDATA\r\n"
    assert codes(await peer.say(said)) == [250, 250, 250, 354]
    assert codes(await peer.say(b"\r\n.\r\n")) == [250]
    assert peer.accepted[0][0].sender == meant
    await peer.finish()


@pytest.mark.parametrize(("written", "meant"), RECIPIENTS.items())
async def test_a_recipient_as_old_programs_write_it(written: str, meant: str) -> None:
    peer = Peer(postmaster="ops@example.org")
    said = b"EHLO c\r\n" + MAIL + b"RCPT TO:" + written.encode() + b"\r\nDATA\r\n"
    assert codes(await peer.say(said)) == [250, 250, 250, 354]
    assert codes(await peer.say(b"\r\n.\r\n")) == [250]
    assert peer.accepted[0][0].recipients == (meant,)
    await peer.finish()


@pytest.mark.parametrize("written", NOBODY)
async def test_what_names_nobody_is_refused_to_all(written: str) -> None:
    for host in ("127.0.0.1", STRANGER):
        peer = Peer(host=host, local_domains=["b", "c", "d"])
        said = b"EHLO c\r\n" + MAIL + b"RCPT TO:" + written.encode() + b"\r\n"
        assert codes(await peer.say(said)) in ([250, 250, 501], [250, 250, 555])
        await peer.finish()


async def test_a_stranger_writes_addresses_as_rfc_5321_has_them() -> None:
    peer = Peer(host=STRANGER, local_domains=["example.net", "mx.test"])
    await peer.say(b"EHLO c\r\n")
    for written in SENDERS:
        assert codes(await peer.say(f"MAIL FROM:{written}\r\n".encode())) == [501], written
    await peer.say(MAIL)
    for written in RECIPIENTS:
        expected = {"<postmaster>": 250, "<b%far.example@example.net>": 550}.get(written, 501)
        assert codes(await peer.say(f"RCPT TO:{written}\r\n".encode())) == [expected], written
    await peer.finish()


@pytest.mark.parametrize(
    "local_part",
    [
        "v%far.example",
        "far.example!v",
        '"v@far.example"',
        r'"v\@far.example"',
        "v\uff20far.example",
        "v\uff05far.example",
    ],
)
async def test_a_stranger_names_no_route_through_a_server_that_trusts_us(local_part: str) -> None:
    said = f"EHLO c\r\nMAIL FROM:<a@b> SMTPUTF8\r\nRCPT TO:<{local_part}@example.net>\r\n".encode()
    stranger = Peer(host=STRANGER, local_domains=["example.net"])
    answer = await stranger.say(said)
    assert codes(answer) == [250, 250, 550]
    assert b"550 5.7.1 " in answer
    await stranger.finish()
    trusted = Peer()
    assert codes(await trusted.say(said)) == [250, 250, 250]
    await trusted.finish()


async def test_a_source_route_counts_for_nothing() -> None:
    """RFC 5321 §3.3: the last domain is the one that the mail goes to."""
    peer = Peer(host=STRANGER, local_domains=["example.net"])
    said = b"RCPT TO:<@example.net,@x:v@far.example>\r\nRCPT TO:<@far.example:b@example.net>\r\n"
    assert codes(await peer.say(b"EHLO c\r\n" + MAIL + said)) == [250, 250, 550, 250]
    await peer.finish()


@pytest.mark.parametrize("written", ["bücher.example", "xn--bcher-kva.example", "BÜCHER.EXAMPLE"])
async def test_a_domain_is_served_however_it_is_written(written: str) -> None:
    peer = Peer(host=STRANGER, local_domains=[written])
    said = "MAIL FROM:<a@b> SMTPUTF8\r\nRCPT TO:<i@bücher.example>\r\nRCPT TO:<i@XN--bcher-kva.example>\r\nDATA\r\n"
    assert codes(await peer.say(b"EHLO c\r\n" + said.encode())) == [250, 250, 250, 250, 354]
    assert codes(await peer.say(b"\r\n.\r\n")) == [250]
    assert peer.accepted[0][0].recipients == ("i@bücher.example",)  # one mailbox, one copy
    await peer.finish()
