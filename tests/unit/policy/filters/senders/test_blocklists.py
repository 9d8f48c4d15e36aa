"""DNS block lists, with a real resolver and name server: only a listing refuses a client."""

import logging
from collections.abc import Mapping, Sequence

import pytest

from smtpraft.policy.filters.interface import PASSED, ClientFacts, Decision, FilteredMail, Ruling
from smtpraft.policy.filters.senders import blocklists
from smtpraft.policy.filters.senders.blocklists import Blocklists
from tests.rig.servers.dns_table import Zone, serving

ZONE = "secretkey.bl.lists.example"
LISTED = {"A": ["127.0.0.2"]}

Names = Mapping[str, Mapping[str, Sequence[str]]]


async def decisions(names: Names, *addresses: str, zones: Sequence[str] = (ZONE,)) -> list[Decision]:
    async with serving(Zone(names)) as server:
        lists = Blocklists(zones, [server], step_s=30)
        sessions = [lists.open(ClientFacts(address), lambda: None) for address in addresses]
        for each in sessions:
            assert await each.mail(FilteredMail("id", "")) is PASSED
        return [await each.rcpt(FilteredMail("id", ""), "ann@example.org", []) for each in sessions]


@pytest.mark.parametrize(
    ("address", "entry", "answer"),
    [
        ("192.0.2.99", "99.2.0.192", "127.0.0.2"),
        ("::ffff:192.0.2.99", "99.2.0.192", "127.0.0.255"),
        ("2001:db8::ab", "b.a." + "0." * 22 + "8.b.d.0.1.0.0.2", "127.0.0.10"),
    ],
)
async def test_a_listed_client_is_refused_and_others_pass(address: str, entry: str, answer: str) -> None:
    refusal = Decision(Ruling.REFUSE, f"554 5.7.1 Error: your address {address} is listed by bl.lists.example")
    assert await decisions({f"{entry}.{ZONE}": {"A": [answer]}}, address, "192.0.2.1", "") == [refusal, PASSED, PASSED]


@pytest.mark.parametrize(
    "names",
    [
        *({f"99.2.0.192.{ZONE}": {"A": [code]}} for code in ("127.255.255.254", "127.0.0.1", "127.0.1.2", "192.0.2.2")),
        {ZONE: {"*": "SERVFAIL"}},
        {f"99.2.0.192.{ZONE}": LISTED, f"1.0.0.127.{ZONE}": LISTED},
    ],
)
async def test_an_error_lets_mail_pass_with_one_warning_that_hides_the_key(
    names: Names, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG, "smtpraft")
    assert await decisions(names, "192.0.2.99", "192.0.2.99") == [PASSED, PASSED]
    [line] = [record for record in caplog.records if record.name.startswith("smtpraft")]
    assert line.levelno == logging.WARNING
    assert "zone=bl.lists.example" in line.getMessage()
    assert "secretkey" not in caplog.text


@pytest.mark.parametrize(
    ("codes", "answers", "is_listed", "warns"),
    [
        ("127.0.0.[2..7;10]", ["127.0.0.7"], True, False),
        ("127.0.0.[2..7;10]", ["127.0.0.9", "127.0.0.10"], True, False),
        ("127.0.0.[2..7;10]", ["127.0.0.8", "127.0.1.2"], False, False),
        ("127.0.[0..255].3", ["127.0.9.3"], True, False),
        ("127.0.0.2", ["127.255.255.254"], False, True),
    ],
)
async def test_with_answer_codes_only_those_are_a_listing(
    codes: str, answers: list[str], is_listed: bool, warns: bool, caplog: pytest.LogCaptureFixture
) -> None:
    [decision] = await decisions({f"99.2.0.192.{ZONE}": {"A": answers}}, "192.0.2.99", zones=[f"{ZONE}={codes}"])
    assert (decision.text.endswith("listed by bl.lists.example"), "does not work" in caplog.text) == (is_listed, warns)


async def test_a_silent_list_lets_mail_pass(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blocklists, "WAIT_S", 0.01)
    assert await decisions({ZONE: {"*": "SILENT"}}, "192.0.2.99") == [PASSED]


async def test_a_silent_list_does_not_hide_the_listing_of_another() -> None:
    names = {"down.example": {"*": "SILENT"}, f"99.2.0.192.{ZONE}": LISTED}
    [decision] = await decisions(names, "192.0.2.99", zones=["down.example", ZONE])
    assert decision.ruling is Ruling.REFUSE


async def test_the_probe_names_each_list_without_its_test_entry() -> None:
    zone = Zone({f"2.0.0.127.{ZONE}": LISTED, "2.0.0.127.public.example": {"A": ["127.255.255.254"]}})
    async with serving(zone) as server:
        typo, public = await Blocklists(
            [ZONE, f"{ZONE}=127.0.0.9", "typo.example", "public.example"], [server], step_s=30
        ).probe()
    assert typo == "the block list typo.example does not list the test address 127.0.0.2; check its name"
    assert public.startswith("the block list public.example answers 127.255.255.254, which is not a listing")
