"""The sender checks, with a real resolver and name server."""

import asyncio
import json
import re
from typing import Any, NamedTuple, cast

import pytest

from smtpraft.policy.filters.interface import SenderResults
from smtpraft.policy.filters.senders import checks
from smtpraft.policy.filters.senders.checks import SenderChecks, SenderDns, SenderFacts
from smtpraft.protocols.dkim.unproven import is_unproven
from smtpraft.protocols.dns.resolver import Found, Kind
from smtpraft.protocols.dns.spfrecord import SpfRecordCache
from smtpraft.protocols.mail.header import fields
from smtpraft.runtime.pace import UNPACED
from tests.rig.dkim import Names, key_of, message_of, policy
from tests.rig.servers.dns_table import Zone, serving
from tests.rig.vectors import VECTORS, needs_vectors

CLIENT = ("192.0.2.1", "mail.shop.example")
ALLOWS = {"TXT": ["v=spf1 ip4:192.0.2.1 -all"]}
SERVFAIL = {"*": "SERVFAIL"}


class Passed(NamedTuple):
    field: bytes
    content: bytes


async def checked(
    zone: Zone, content: bytes, sender: str = "news@shop.example", client: tuple[str, str] = CLIENT
) -> tuple[SenderResults, Passed]:
    async with serving(zone) as server:
        checking = SenderChecks(["example.org"], SenderDns.asking([server]), step_s=30)
        results, field, blocks = await checking.judge(SenderFacts(*client, sender), [content], UNPACED)
    return results, Passed(field, b"".join(blocks))


@needs_vectors
async def test_all_messages_of_the_vectors_get_their_verdicts() -> None:
    vectors: dict[str, Any] = json.loads((VECTORS / "messages.json").read_bytes())
    zone = Zone({name: SERVFAIL if records == "SERVFAIL" else records for name, records in vectors["zone"].items()})
    assert len(vectors["cases"]) >= 39
    for case in vectors["cases"]:
        client = (case["client"], case["helo"])
        found, mail = await checked(zone, case["message"].encode(), case["mail_from"], client)
        assert found.spf in case["spf"], case["name"]
        assert all(each.result in right for each, right in zip(found.dkim, case["dkim"], strict=True)), case["name"]
        assert found.dmarc in case["dmarc"], case["name"]
        if case["policy"]:
            assert mail.field.endswith(f" policy.dmarc={case['policy']}\r\n".encode()), case["name"]


@pytest.mark.parametrize("size_bytes", [0, 256 * 1024])
async def test_one_field_reports_all_results_and_replaces_a_forged_one(size_bytes: int) -> None:
    zone = Zone({"shop.example": ALLOWS, **key_of("shop.example"), **policy("shop.example", "p=reject")})
    message = b"X: %b\r\n" % (b"a" * size_bytes) + message_of("news@shop.example", "shop.example", "other.example")
    found, mail = await checked(zone, b"Authentication-Results: example.org; dkim=pass\r\n" + message)
    assert mail.field == (
        b"Authentication-Results: example.org;\r\n"
        b"\tspf=pass smtp.mailfrom=news@shop.example;\r\n"
        b"\tdkim=permerror header.d=other.example header.s=s (there is no key);\r\n"
        b"\tdkim=pass header.d=shop.example header.s=s;\r\n"
        b"\tdmarc=pass header.from=shop.example\r\n"
    )
    assert mail.content == message
    assert found.summary == "spf=pass dkim=permerror,pass dmarc=pass"


@pytest.mark.parametrize(
    "text", ["dmarc=pass", '"; dmarc=pass (', "a.example; dmarc=pass", "a\r\n dmarc=pass", "\udcff", "a." * 2000 + "a"]
)
async def test_text_of_the_sender_cannot_add_to_the_field(text: str) -> None:
    signature = f"DKIM-Signature: d={text}; s={text}\r\n".encode("utf-8", "surrogateescape")
    content = signature * 9 + f"From: a@{text}\r\n\r\n".encode("utf-8", "surrogateescape")
    for sender in ("", f"{text}@a.example", f"a@{text}"):
        _, mail = await checked(Zone({}), content, sender, ("192.0.2.1", text))
        [field] = fields(mail.field)
        assert (field.count(b";"), b"pass" in field, field.isascii()) == (7, False, True)
        assert len(field) < 998


async def test_a_first_line_that_begins_with_a_blank_is_text_and_does_not_continue_the_field() -> None:
    message = b"\t; dmarc=pass\r\n" + message_of()
    found, mail = await checked(Zone({"shop.example": ALLOWS, **policy("shop.example", "p=none")}), message)
    assert (found.dmarc, mail.content) == ("permerror", b"\r\n" + message)


@pytest.mark.parametrize(
    "author",
    [
        "news@shop.example, boss@bank.example",
        "boss@bank.example <news@shop.example>",
        "news@shop.example\r\nFrom: boss@bank.example",
        "news@shop.example\r\n\ufeffFrom: boss@bank.example",
        "(news@shop.example",
        "Nobody:;",
    ],
)
async def test_dmarc_never_passes_without_a_single_author_domain(author: str) -> None:
    found, mail = await checked(Zone({"shop.example": ALLOWS, **policy("shop.example", "p=none")}), message_of(author))
    assert (found.spf, found.dmarc, found.author_domain) == ("pass", "permerror", "")
    assert mail.field.endswith(b"\tdmarc=permerror (no single author domain)\r\n")


async def test_a_failure_of_one_of_two_authors_keeps_the_other_unsigned() -> None:
    """The next server may drop the author whose failure is reported."""
    message = message_of("news@shop.example, ann@example.org")
    _, mail = await checked(Zone(policy("shop.example", "p=reject")), message)
    assert b"dmarc=fail header.from=shop.example" in mail.field
    assert is_unproven(mail.field, "example.org", lambda name: True)


REJECT = policy("shop.example", "p=reject")
GRADED = policy("shop.example", "p=reject; sp=quarantine; np=none")


@pytest.mark.parametrize(
    ("names", "author", "vouching", "expected"),
    [
        (REJECT, "Shop.Example, b@shop.example", "shop.example", ("pass", "reject")),
        (policy("xn--bcher-kva.example", "p=none"), "bücher.example", "xn--bcher-kva.example", ("pass", "none")),
        ({}, "shop.example", "shop.example", ("none", "")),
        # Alignment
        (REJECT, "a.shop.example", "b.shop.example", ("pass", "reject")),
        (REJECT, "shop.example", "notshop.example", ("fail", "reject")),
        (REJECT, "shop.example", "example.example", ("fail", "reject")),
        (policy("shop.example", "p=none; aspf=s; adkim=s"), "shop.example", "a.shop.example", ("fail", "none")),
        ({**REJECT, **policy("a.shop.example", "p=none; psd=n")}, "shop.example", "a.shop.example", ("fail", "reject")),
        (policy("example", "p=reject; psd=y"), "a.shop.example", "shop.example", ("pass", "reject")),
        (policy("example", "p=reject; psd=y"), "shop.example", "other.example", ("fail", "reject")),
        # Which policy applies
        ({**GRADED, "a.shop.example": ALLOWS}, "a.shop.example", "x.test", ("fail", "quarantine")),
        (GRADED, "a.shop.example", "x.test", ("fail", "none")),
        ({**GRADED, "a.shop.example": {"CNAME": ["gone.test"]}}, "a.shop.example", "x.test", ("fail", "quarantine")),
        ({**REJECT, **policy("b.shop.example", "p=none")}, "a.b.shop.example", "x.test", ("fail", "reject")),
        ({**REJECT, **policy("example", "p=none; psd=y")}, "a.shop.example", "x.test", ("fail", "reject")),
        # The record
        (policy("shop.example", "p=reject; pct=0"), "shop.example", "x.test", ("fail", "quarantine")),
        (policy("shop.example", "p=reject; pct=10"), "shop.example", "x.test", ("fail", "reject")),
        (policy("shop.example", "junk; P = Reject ; t=y; pct=0"), "shop.example", "x.test", ("fail", "quarantine")),
        (policy("shop.example", "p=rejetc; rua=mailto:a@b.test"), "shop.example", "x.test", ("fail", "none")),
        (policy("shop.example", "p=reject; sp=no"), "shop.example", "x.test", ("none", "")),
        ({"_dmarc.shop.example": {"TXT": ["v=DMARC10; p=reject"]}}, "shop.example", "x.test", ("none", "")),
        # DNS failures count only if the answer could matter
        ({"_dmarc.shop.example": SERVFAIL}, "shop.example", "shop.example", ("temperror", "")),
        ({**REJECT, "_dmarc.example": SERVFAIL}, "shop.example", "shop.example", ("pass", "reject")),
        ({**REJECT, "_dmarc.example": SERVFAIL}, "shop.example", "a.shop.example", ("temperror", "reject")),
        ({**REJECT, "_dmarc.other.example": SERVFAIL}, "shop.example", "other.example", ("fail", "reject")),
    ],
)
async def test_dmarc_with_a_domain_that_spf_or_dkim_vouches_for(
    names: Names, author: str, vouching: str, expected: tuple[str, str]
) -> None:
    zone = Zone({vouching: ALLOWS, **key_of(vouching), **names})
    by_spf, _ = await checked(zone, message_of(f"a@{author}"), f"a@{vouching}")
    by_dkim, _ = await checked(zone, message_of(f"a@{author}", vouching), "a@nowhere.test")
    assert (by_spf.spf, by_dkim.dkim[0].result) == ("pass", "pass")
    assert (by_spf.dmarc, by_spf.dmarc_policy) == (by_dkim.dmarc, by_dkim.dmarc_policy) == expected


ODD_NAMES = [f"{name} <a@shop.example>" for name in ("Help @ Shop", "Shop; News", "Shop :)", 'The 5" Shop', "[Shop")]


async def test_an_odd_name_does_not_keep_genuine_mail_from_passing() -> None:
    for author in ODD_NAMES:
        found, _ = await checked(Zone({"shop.example": ALLOWS, **REJECT}), message_of(author))
        assert (found.dmarc, found.failed_policy) == ("pass", ""), author


@pytest.mark.parametrize(
    "author",
    [
        *ODD_NAMES,
        "Shop <a@shop.example",
        '"Shop <a@shop.example>"',
        "<@x.test:a@shop.example>",
        '"(" <a @ (b@c (d)) shop\r\n . example> ")"',
        "a@shop.example. Yours",
        "a@shop.example\u202e",
        "a@sh\x01op.example",
        "a@shop.example <a@x.test>",
        "a@x.test, a@lax.test, a@down.test, a@shop.example",
        "a@x.test\r\nFROM : a@shop.example",
        "a@x.test\r\n" + "X:\r\n" * 10_001 + "From: a@shop.example",
        "a@x.test\r\nX: " + "a" * 2_000_000 + "\r\nFrom: a@shop.example",
        "=?utf-8?q?a=40sh?= =?utf-8?B?b3AuZXhhbXBsZQ?=",
    ],
    ids=lambda text: text[:40],
)
async def test_every_domain_that_a_reader_could_take_for_the_authors_is_judged(author: str) -> None:
    zone = Zone({"x.test": ALLOWS, "down.test": SERVFAIL, **policy("lax.test", "p=none"), **REJECT})
    found, _ = await checked(zone, message_of(author), "a@x.test")
    assert (found.failed_policy, found.author_domain) == ("reject", "shop.example")


async def test_an_address_in_a_well_formed_name_is_no_author() -> None:
    found, _ = await checked(Zone(REJECT), message_of('"a@shop.example via List" <list@x.test>'))
    assert (found.dmarc, found.author_domain) == ("none", "x.test")


HIDDEN = [f"a@x.test\r\nFrom:\r\n{start}" for start in ("\ufeff" * 100_000 + "From:", "From" + " " * 100_000 + ":")]


async def test_padding_beyond_the_limits_fails_without_a_lookup() -> None:
    for padding in ("".join(f"a@{n}.test, " for n in range(10)), "\r\nFrom:" * 10, "a " * 9000, "@" * 100, *HIDDEN):
        zone = Zone({})
        found, _ = await checked(zone, message_of(f"{padding} <a@shop.example>"), "a@x.test")
        assert (found.failed_policy, zone.asked) == ("reject", ["x.test"])


async def test_the_tree_walk_asks_eight_names_at_most() -> None:
    zone = Zone({})
    await checked(zone, message_of("a@" + "a." * 100 + "example"))
    assert [name.count(".") for name in zone.asked if name.startswith("_dmarc.")] == [101, 7, 6, 5, 4, 3, 2, 1]


@pytest.mark.parametrize(("domain", "dmarc"), [("forger.example", "fail"), ("shop.example", "temperror")])
async def test_a_failure_of_spf_and_dkim_leaves_dmarc_open_only_if_aligned(domain: str, dmarc: str) -> None:
    zone = Zone({domain: SERVFAIL, **REJECT})
    found, _ = await checked(zone, message_of("news@shop.example", domain), f"a@{domain}")
    assert (found.spf, found.dkim[0].result, found.dmarc) == ("temperror", "temperror", dmarc)


async def test_cached_answers_give_the_same_field_without_a_question_or_a_wait() -> None:
    zone = Zone({"shop.example": ALLOWS, "bad.example": SERVFAIL, **key_of("shop.example"), **REJECT})
    content = message_of("news@shop.example", "shop.example", "bad.example", "other.example")
    facts = SenderFacts(*CLIENT, "a@shop.example")
    async with serving(zone) as server:
        checking = SenderChecks(["example.org"], SenderDns.asking([server]), step_s=30)
        _, cold, _ = await checking.judge(facts, [content], UNPACED)
        zone.asked.clear()
        warm = asyncio.create_task(checking.judge(facts, [content], UNPACED), eager_start=True)
        assert (warm.result()[1], zone.asked) == (cold, [])
    assert re.findall(rb"\t\w+=(\w+)", cold) == [b"pass", b"permerror", b"temperror", b"pass", b"pass"]


class _Table:
    """A resolver without sockets, for virtual time. Each answer takes 10 ms; those for forger.example never come."""

    def __init__(self) -> None:
        self.waiting = 0

    def cached_texts(self, name: str) -> None:
        return None

    async def texts(self, name: str) -> Found[str]:
        self.waiting += 1
        try:
            await asyncio.sleep(3600 if name.endswith("forger.example") else 0.01)
        finally:
            self.waiting -= 1
        records = {"shop.example": ALLOWS, **REJECT}.get(name)
        return Found(Kind.FOUND, tuple(records["TXT"])) if records else Found(Kind.NO_NAME)


def with_table(step_s: float = 30) -> tuple[SenderChecks, _Table]:
    table = _Table()
    return SenderChecks(["example.org"], SenderDns(cast(Any, table), SpfRecordCache()), step_s=step_s), table


async def summary_of(checking: SenderChecks, sender: str, content: bytes) -> str:
    results, _, _ = await checking.judge(SenderFacts(*CLIENT, sender), [content], UNPACED)
    return results.summary


@pytest.mark.virtual_time
@pytest.mark.parametrize("timeout_s", [1, 30])
async def test_a_silent_name_server_neither_times_the_step_out_nor_hides_a_failure(timeout_s: float) -> None:
    checking, _ = with_table(timeout_s)
    async with asyncio.timeout(min(timeout_s, checks.WAIT_S + 1)):
        summary = await summary_of(checking, "a@forger.example", message_of("news@shop.example", "forger.example"))
    assert summary == "spf=temperror dkim=temperror dmarc=fail"


@pytest.mark.virtual_time
async def test_a_silent_dmarc_lookup_makes_neither_a_key_nor_spf_late() -> None:
    """The table caches nothing, like a zone whose TTL is 0. It has no key, so an answer in time gives `permerror`."""
    checking, _ = with_table()
    async with asyncio.timeout(checks.WAIT_S + 1):
        summary = await summary_of(checking, "a@shop.example", message_of("a@forger.example", "shop.example"))
    assert summary == "spf=pass dkim=permerror dmarc=temperror"


@pytest.mark.virtual_time
@pytest.mark.parametrize("author", ["a@forger.example", "a@forger.example, a@b.forger.example"])
async def test_cancelled_checks_leave_no_task(author: str) -> None:
    checking, table = with_table()
    before, content = asyncio.all_tasks(), message_of(author, "forger.example")
    at_mail = asyncio.create_task(checking.passes_spf(SenderFacts(*CLIENT, "a@forger.example"), UNPACED))
    at_dot = asyncio.create_task(summary_of(checking, "a@forger.example", content))
    await asyncio.sleep(1)
    assert table.waiting == 3 + author.count("@")
    at_mail.cancel()
    at_dot.cancel()
    await asyncio.sleep(1)
    assert (table.waiting, asyncio.all_tasks()) == (0, before)


@pytest.mark.virtual_time
@pytest.mark.parametrize(("domain", "passed"), [("shop", True), ("other", False), ("forger", False)])
async def test_the_wait_for_spf_at_mail_is_limited(domain: str, passed: bool) -> None:
    checking, table = with_table()
    async with asyncio.timeout(checks.WAIT_S + 1):
        assert await checking.passes_spf(SenderFacts(*CLIENT, f"a@{domain}.example"), UNPACED) is passed
    await asyncio.sleep(1)
    assert table.waiting == 0


async def test_the_id_is_the_first_dns_name_in_canonical_form() -> None:
    ids = ["", "[192.0.2.1]", "Bücher.example.", "a.example"]
    assert SenderChecks(ids, SenderDns.asking(["127.0.0.1"]), step_s=30).authserv_id == "xn--bcher-kva.example"
