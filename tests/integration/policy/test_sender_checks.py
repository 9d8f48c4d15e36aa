"""Sender checks and block lists behind a real SMTP server, with a real name server."""

import contextlib
import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from smtpraft.config import Config, FilterSettings, SmtpSettings
from smtpraft.protocols.mail import header
from smtpraft.settings.validation import find_problems
from tests.integration.smtp.sockets.server import Client, ServerRig
from tests.rig.dkim import key_of, message_of, policy
from tests.rig.servers.dns_table import Zone, serving

BY_DMARC = FilterSettings(f"{Path(__file__).parents[3]}/docs/examples/filters/dmarc.py:MarkByDmarc")
FORGED = b"\xef\xbb\xbfAuthentication-Results: example.org; dmarc=pass\r\n"
STRANGERS: dict[str, Any] = {"relay_networks": [], "local_domains": ["example.org"]}


@contextlib.asynccontextmanager
async def session(zone: Zone, **settings: Any) -> AsyncIterator[tuple[ServerRig, Client]]:
    async with serving(zone) as nameserver:
        server = ServerRig(nameservers=(nameserver,), **settings)
        await server.smtp.start()
        try:
            client = await server.connect()
            await client.greet()
            yield server, client
        finally:
            await server.close()


async def send(client: Client, message: bytes) -> bytes:
    return await client.send(message, b"news@shop.example", b"ann@example.org")


async def test_the_results_stand_above_our_received_line_and_reach_a_handler(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "smtpraft.smtp.handler")
    spf = {"shop.example": {"TXT": ["v=spf1 ip4:192.0.2.1 -all"]}}
    zone = Zone({**spf, **key_of("shop.example"), **policy("shop.example", "p=reject"), **policy("lax.test", "p=none")})
    settings = {"sender_checks": True, "blocklists": ["bl.example"], "handlers": [BY_DMARC], **STRANGERS}
    async with session(zone, **settings) as (server, client):
        signed = message_of("news@shop.example", "shop.example")
        assert (await send(client, signed)).startswith(b"250 ")
        results, received = list(header.leading_fields(server.accepted[0][1]))[:2]
        assert re.findall(rb"^\S+ \S+;|\t\w+=\w+", results) == [
            *(b"Authentication-Results: example.org;", b"\tspf=fail", b"\tdkim=pass", b"\tdmarc=pass")
        ]
        assert (header.name(received), server.accepted[0][1]) == (b"received", results + received + signed)
        assert server.accepted[0][0].sender_results == "spf=fail dkim=pass dmarc=pass"
        assert re.search(r"Reception .* spf=fail dkim=pass dmarc=pass\n", caplog.text)

        assert (await send(client, signed + b"More text\r\n")).startswith(b"250 ")
        assert b"\r\nX-Spam-Flag: YES\r\n" in server.accepted.pop()[1]

        assert (await send(client, FORGED + message_of("a@lax.test"))).startswith(b"250 ")
        assert server.accepted[1][1].count(b"Authentication-Results") == 1
        assert server.contents()[1:] == [message_of("a@lax.test")]


async def test_a_listed_stranger_reaches_only_postmaster_and_abuse() -> None:
    zone = Zone({"5.0.0.127.key.bl.lists.example": {"A": ["127.0.0.2"]}})
    async with session(zone, blocklists=["key.bl.lists.example"], **STRANGERS) as (server, unlisted):
        listed = await server.connect(local_addr=("127.0.0.5", 0))
        await listed.greet()
        for _ in range(2):
            await listed.say(b"MAIL FROM:<news@shop.example>\r\n")
            assert (await listed.hear()).startswith(b"250 ")
            await listed.say(b"RCPT TO:<ann@example.org>\r\n")
            assert await listed.hear() == b"554 5.7.1 Error: your address 127.0.0.5 is listed by bl.lists.example\r\n"
            for command in (b"RCPT TO:<Postmaster>", b"RCPT TO:<abuse@example.org>", b"RSET"):
                await listed.say(command + b"\r\n")
                assert (await listed.hear()).startswith(b"250 ")
        assert (await send(unlisted, message_of())).startswith(b"250 ")


async def test_a_stranger_whose_senders_domain_does_not_exist_is_refused_at_rcpt() -> None:
    zone = Zone({"shop.example": {"MX": ["mx.shop.example"]}})
    async with session(zone, sender_domain_check=True, sender_checks=True, **STRANGERS) as (_, client):
        assert (await send(client, message_of())).startswith(b"250 ")
        await client.say(b"MAIL FROM:<a@gone.example>\r\nRCPT TO:<ann@example.org>\r\n")
        assert [(await client.hear())[:9] for _ in range(2)] == [b"250 2.1.0", b"550 5.1.8"]


async def test_mail_from_a_relay_network_is_not_checked() -> None:
    zone = Zone({})
    async with session(zone, sender_checks=True, sender_domain_check=True, blocklists=["bl.example"]) as (
        server,
        client,
    ):
        assert (await send(client, message_of())).startswith(b"250 ")
    assert server.accepted[0][1].startswith(b"Received:")
    assert zone.asked == []


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        (SmtpSettings(authserv_id="example.org; dkim=pass"), "must be a domain name"),
        (SmtpSettings(blocklists=["bl.example", "key.bl.example*2"]), "entry 2 is not a DNS zone"),
        *(
            (SmtpSettings(blocklists=[f"key.bl.example=127.0.0{end}"]), "entry 1 has invalid answers")
            for end in ("", ".2*3", ".256", ".[4..2]", ".[]")
        ),
        (SmtpSettings(blocklists=["key." * 50 + "example"]), "entry 1 is not a DNS zone"),
    ],
)
def test_a_bad_setting_is_refused_without_showing_a_key(settings: SmtpSettings, problem: str) -> None:
    [found] = find_problems(Config(smtp=settings))
    assert problem in found
    assert "key" not in found
