"""The sender checks run in the session's process. Operators, rules and the other filters see them as a filter."""

import asyncio
import contextlib
import itertools
import logging
import re
import smtplib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from smtpraft.cluster.base.level import LEVEL
from smtpraft.config import FilterSettings, RuleSettings
from smtpraft.policy.filters.frames import FILTER_FAILED
from smtpraft.policy.filters.senders import checks
from smtpraft.protocols.dns import spf
from smtpraft.protocols.dns.nameservers import NameServers
from smtpraft.runtime.pace import Pacer
from smtpraft.runtime.turns import LoopBudget
from smtpraft.smtp.checks import senders
from tests.integration.smtp.sockets.server import Client, ServerRig
from tests.rig.cluster.served import metrics_of, served
from tests.rig.dkim import key_of, message_of, policy
from tests.rig.servers.dns_table import Zone, serving
from tests.rig.servers.milter import ScriptedMilter
from tests.rig.waiting import LIMIT_S, until, until_blocking

NAMES = {
    "shop.example": {"TXT": ["v=spf1 ip4:127.0.0.0/8 -all"], "MX": ["mx.shop.example"]},
    "broken.example": {"*": "SERVFAIL"},
    **key_of("shop.example"),
    **policy("shop.example", "p=reject"),
}
SIGNED = message_of("news@shop.example", "shop.example")
MAIL, RCPT = b"MAIL FROM:<news@shop.example>", b"RCPT TO:<ann@example.org>"
ALL_PASS = "spf=pass dkim=pass dmarc=pass"
CLAIM = b"Authentication-Results: example.org; dmarc=pass\r\n"


@contextlib.asynccontextmanager
async def checking(zone: Zone | None = None, **settings: Any) -> AsyncIterator[tuple[ServerRig, Client]]:
    """Yield a server, and a stranger who has greeted it."""
    async with serving(zone or Zone(NAMES)) as nameserver:
        settings |= {"sender_checks": True, "relay_networks": [], "local_domains": ["example.org"]}
        server = ServerRig(nameservers=(nameserver,), **settings)
        await server.smtp.start()
        try:
            client = await server.connect()
            await client.greet()
            yield server, client
        finally:
            await server.close()


async def send(client: Client, content: bytes = SIGNED) -> int:
    return await client.ask(MAIL, RCPT, b"DATA", content + b".")


def results_of(server: ServerRig) -> list[str]:
    return [envelope.sender_results for envelope, _ in server.accepted]


def checking_tasks() -> list[str]:
    return sorted({task.get_name() for task in asyncio.all_tasks()} & {"sender-checks", "spf", "dkim"})


@pytest.fixture
async def dns_answers(monkeypatch: pytest.MonkeyPatch) -> asyncio.Event:
    """The name server is silent until the event is set."""
    event, ask = asyncio.Event(), NameServers.ask

    async def late(*arguments: Any) -> Any:
        await event.wait()
        return await ask(*arguments)

    monkeypatch.setattr(NameServers, "ask", late)
    return event


@pytest.mark.parametrize("is_turn_over", [False, True])
async def test_each_message_of_a_session_gets_its_results_line_and_count_without_a_filter_process(
    is_turn_over: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    turns = LoopBudget()
    turns.start(asyncio.get_running_loop(), itertools.count(step=int(is_turn_over)).__next__)
    monkeypatch.setattr(senders, "Pacer", lambda *_: Pacer(turns))
    large, unsigned = SIGNED + b"a line\r\n" * 50_000, message_of("news@shop.example")
    dialogue = [
        *(MAIL, RCPT, b"RCPT TO:<bob@example.org>", b"RCPT TO:<x@far.example>", b"DATA", SIGNED + b"."),
        *(b"MAIL FROM:<a@broken.example>", b"RCPT TO:<dropped@example.org>", b"RSET"),
        *(MAIL, RCPT, b"BDAT 7\r\n" + large[:7], b"BDAT %d LAST\r\n" % (len(large) - 7) + large[7:]),
        *(b"MAIL FROM:<a@broken.example>", RCPT, b"DATA", message_of("a@broken.example", "broken.example") + b"."),
        *(b"EHLO shop.example", b"MAIL FROM:<>", RCPT, b"DATA", CLAIM + unsigned + b"."),
        *(b"MAIL FROM:<a@other.example>", RCPT, b"DATA", CLAIM + unsigned + b"."),
        *(b"MAIL FROM:<a@skipped.example>", RCPT, b"DATA", CLAIM + unsigned + b"."),
        *(b"MAIL FROM:<a@skipped.example>", RCPT, b"DATA", unsigned + b"."),
        *(MAIL, RCPT, b"DATA", b"Received: x\r\n" * 200 + SIGNED + b"."),
        *(MAIL, RCPT, b"DATA", SIGNED + b"."),
    ]
    async with checking(rules=[RuleSettings(sender=["@skipped.example"], skip=["sender_checks"])]) as (server, client):
        for command in dialogue:
            await client.say(command if command.startswith(b"BDAT") else command + b"\r\n")
            await client.hear()
    assert results_of(server) == [
        ALL_PASS,
        "spf=pass dkim=fail dmarc=pass",
        "spf=temperror dkim=temperror dmarc=temperror",
        "spf=pass dkim=none dmarc=pass",
        "spf=none dkim=none dmarc=fail",
        "",
        "",
        ALL_PASS,
    ]
    assert server.contents()[3:7] == [unsigned] * 4
    statistics, first = server.smtp.statistics, next(each for each in caplog.records if "filtered " in each.message)
    assert first.name == "smtpraft.smtp.external.stage"
    assert first.message == (
        f"filtered filter='sender_checks' step=message verdict=change trace={server.accepted[0][0].trace} "
        "client=127.0.0.1 sender='news@shop.example'"
    )
    verdicts = {("sender_checks", "message", "change"): 7, ("sender_checks", "message", "pass"): 1}
    assert (statistics.filter_verdicts, statistics.filter_processes) == (verdicts, 0)


@pytest.mark.parametrize("others", [[], [RuleSettings(dmarc=["reject"], discard=True)]])
async def test_rules_see_a_forged_field_as_the_client_sent_it(others: list[RuleSettings]) -> None:
    rule = RuleSettings(header=["Authentication-Results"], refuse="550 5.7.1 forged")
    async with checking(rules=[rule, *others]) as (_, client):
        assert [await send(client, CLAIM + SIGNED), await send(client)] == [550, 250]


async def test_mail_that_a_rule_refuses_without_the_results_costs_no_lookup() -> None:
    zone = Zone(NAMES)
    async with checking(zone, rules=[RuleSettings(header=["Subject"], refuse="550 5.7.1 no")]) as (_, client):
        assert (await send(client), zone.asked) == (550, [])


async def test_a_milter_sees_our_field_and_no_forged_one() -> None:
    milter = ScriptedMilter()
    async with (
        milter.listening() as address,
        checking(milters=[FilterSettings(f"inet:127.0.0.1:{address[1]}")]) as (server, client),
    ):
        assert await send(client, CLAIM + SIGNED) == 250
    [seen] = [each for each in milter.data("L") if each.startswith(b"Authentication-Results")]
    assert b"spf=pass" in seen
    assert server.accepted[0][1].startswith(b"Authentication-Results: example.org;\r\n\tspf=pass")
    assert server.contents() == [SIGNED]


@pytest.mark.parametrize(("greylist_s", "asked"), [(0, []), (60, ["shop.example"])])
async def test_only_a_greylist_needs_spf_at_mail(greylist_s: int, asked: list[str]) -> None:
    zone = Zone(NAMES)
    async with checking(zone, greylist_s=greylist_s) as (server, client):
        assert (await client.ask(MAIL), zone.asked) == (250, asked)
        assert await client.ask(RCPT, b"DATA", SIGNED + b".") == 250
    assert (results_of(server), zone.asked.count("shop.example")) == ([ALL_PASS], 1)


@pytest.mark.parametrize(
    ("step", "owner", "name"),
    [
        ("mail", spf, "packed"),
        ("message", spf, "packed"),
        ("message", checks, "verify"),
        ("message", checks, "examine"),
    ],
)
async def test_an_exception_defers_its_message_only(step: str, owner: object, name: str) -> None:
    async with checking(greylist_s=60 * (step == "mail")) as (server, client):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(owner, name, lambda *_: 1 / 0)
            if step == "message":
                assert await client.ask(MAIL, RCPT, b"DATA") == 354
            await client.say(MAIL + b"\r\n" if step == "mail" else SIGNED + b".\r\n")
            assert await client.hear() == f"{FILTER_FAILED}\r\n".encode()
        assert (server.handed_over, await send(client)) == (0, 250)
    assert server.smtp.statistics.filter_verdicts["sender_checks", step, "fail"] == 1
    assert results_of(server) == [ALL_PASS]


async def test_the_message_of_a_client_that_leaves_during_the_lookups_is_dropped(dns_answers: asyncio.Event) -> None:
    """It has no reply, so it will send the message again."""
    async with checking() as (server, client):
        assert await client.ask(MAIL, RCPT, b"DATA") == 354
        await client.say(SIGNED + b".\r\n")
        await until(lambda: checking_tasks() == ["dkim", "sender-checks", "spf"])
        [session] = server.smtp.host.admission.sessions
        session.transport.abort()  # type: ignore[attr-defined]
        await until(lambda: session.gone)  # type: ignore[attr-defined]
        dns_answers.set()
        await until(lambda: not server.smtp.host.admission.sessions)
        assert (server.handed_over, checking_tasks()) == (0, [])


async def test_a_client_that_leaves_during_spf_at_mail_leaves_no_task(dns_answers: asyncio.Event) -> None:
    async with checking(greylist_s=60) as (server, client):
        await client.say(MAIL + b"\r\n")
        await until(lambda: checking_tasks() == ["sender-checks", "spf"])
        [session] = server.smtp.host.admission.sessions
        session.transport.abort()  # type: ignore[attr-defined]
        await until(lambda: not checking_tasks())
        assert not server.smtp.statistics.filter_verdicts


async def test_a_reload_changes_new_sessions_only_and_keeps_the_cached_answers() -> None:
    zone = Zone(NAMES)
    async with checking(zone) as (server, client):
        assert await client.ask(MAIL, RCPT) == 250
        for changes in ({"authserv_id": "new.example"}, {"sender_checks": False}):
            server.smtp.configure(replace(server.settings, **changes), keeps_filters=True)
            new = await server.connect()
            await new.greet()
            assert await send(new) == 250
        zone.asked.clear()
        assert (await client.ask(b"DATA", SIGNED + b"."), zone.asked) == (250, [])
    starts = [content.split()[1] for _, content in server.accepted]
    assert starts == [b"new.example;", b"from", b"example.org;"]


@pytest.mark.nodes
async def test_the_sessions_of_a_worker_get_the_field_the_line_and_the_count(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"

    def run() -> None:
        with served(tmp_path, CONFIG=str(file), SMTP__WORKERS="1") as node:
            port, admin_port = node.serving()
            until_blocking(lambda: f" level={LEVEL} " in node.log, "the results can be stored")
            with smtplib.SMTP("127.0.0.1", port, "client.example", timeout=LIMIT_S) as client:
                for _ in range(3):
                    client.sendmail("news@shop.example", "ann@example.org", SIGNED)
            until_blocking(lambda: len(list(tmp_path.glob("smtpraft-data/mail/*/ann/new/*"))) == 3, lambda: node.log)
            until_blocking(lambda: node.log.count("filtered filter='sender_checks' step=message verdict=change") == 3)
            counted = 'smtpraft_filter_verdicts_total{filter="sender_checks",step="message",verdict="change"}'
            until_blocking(lambda: metrics_of(admin_port).get(counted) == 3)
        for stored in tmp_path.glob("smtpraft-data/mail/*/ann/new/*"):
            assert " ".join(re.findall(r"\t(\w+=\w+)", stored.read_text())[:3]) == ALL_PASS

    async with serving(Zone(NAMES)) as nameserver:
        file.write_text(
            '[smtp]\nrelay_networks = []\nlocal_domains = ["example.org"]\nsender_checks = true\n'
            f'[delivery]\nnameservers = ["{nameserver}"]\n'
        )
        await asyncio.to_thread(run)
