"""Typed queries between members: why an answer is missing, and the paging of long answers with its bounds."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import msgspec
import pytest

from smtpraft.cluster.base.queries import NO_ARGUMENTS, Absence, InvalidAnswer, NoArguments, Query
from smtpraft.cluster.network import pages, rpc
from smtpraft.cluster.network.pages import KEPT_MAX, KEPT_S, PAGE_BYTES, KeptAnswers, Page, read_pages
from smtpraft.cluster.network.rpc import ANSWER_BYTES_MAX, PAGE_OPERATION, TOO_LONG, Declined
from smtpraft.errors import RefusalCode
from smtpraft.types import NodeId
from tests.rig.parts.queries import QueryMember, QueryNetwork, always

B = NodeId("b")
TEXT = Query("text", NoArguments, str, timeout_s=5)
LONG = bytes(PAGE_BYTES + 1)


class Size(msgspec.Struct):
    size: int


def pair(level: int = 4) -> tuple[QueryNetwork, QueryMember, QueryMember]:
    network = QueryNetwork(level)
    return network, QueryMember(network, "a"), QueryMember(network, "b")


async def test_each_missing_answer_has_its_reason() -> None:
    network = QueryNetwork()
    members = {name: QueryMember(network, name) for name in ("10", "9", "down", "older", "silent", "stops", "wrong")}
    for name, member in members.items():
        if name != "older":
            member.serve(TEXT, always(7 if name == "wrong" else name))
    network.down, network.silent = {"down"}, {"silent"}
    members["stops"].close()
    answers = await members["10"].ask_all(TEXT, NO_ARGUMENTS)
    assert list(answers.by_node.items()) == [("9", "9"), ("10", "10")]
    assert answers.missing == {
        "down": Absence.DOWN,
        "older": Absence.DECLINED,
        "silent": Absence.TOO_SLOW,
        "stops": Absence.DOWN,
        "wrong": Absence.INVALID,
    }
    assert answers.members == [*answers.missing, *answers.by_node]  # `node_order` puts names before numbers


async def test_answers_of_any_length_arrive_whole_and_nothing_stays_behind() -> None:
    network, asking, asked = pair()
    query = Query("digits", Size, str, timeout_s=5)
    digits = "".join(map(str, range(20_000)))
    asked.serve(query, lambda request: asyncio.sleep(0, digits[: request.size]))
    for size in (0, *range(ANSWER_BYTES_MAX - 8, ANSWER_BYTES_MAX), *range(2 * PAGE_BYTES - 4, 2 * PAGE_BYTES), 80_000):
        assert await asking.ask(B, query, Size(size)) == digits[:size]
    assert network.queries[PAGE_OPERATION] > 7
    assert asked.requests._kept.size_bytes == 0


async def test_an_answer_above_the_limit_of_its_query_is_not_fetched() -> None:
    network, asking, asked = pair()
    asked.serve(TEXT, always("x" * TEXT.answer_bytes_max))
    with pytest.raises(InvalidAnswer, match="the limit is"):
        await asking.ask(B, TEXT, NO_ARGUMENTS)
    assert not network.queries[PAGE_OPERATION]


async def test_an_older_asker_gets_the_longest_form_that_fits_and_no_pages() -> None:
    _, asking, asked = pair(level=3)
    asked.serve(replace(TEXT, shorter=lambda text: (text[:20_000], text[:10_000], "")), always("x" * 30_000))
    asked.serve(replace(TEXT, name="whole"), always("x" * 30_000))
    assert await asking.requests.ask(B, "text", {}, 5) == "x" * 10_000
    with pytest.raises(Declined, match=TOO_LONG):
        await asking.ask(B, replace(TEXT, name="whole"), NO_ARGUMENTS)
    assert asked.requests._kept.size_bytes == 0


@pytest.mark.parametrize(
    ("text", "is_older", "code"), [("no", False, "needs-force"), ("no", True, ""), (TOO_LONG, False, "")]
)
async def test_a_refusal_carries_its_code(
    text: str, is_older: bool, code: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(_: NoArguments) -> str:
        raise Declined(text, RefusalCode.NEEDS_FORCE)

    if is_older:
        monkeypatch.setattr(rpc, "_encode", lambda number, error, _: msgspec.msgpack.encode([number, error, None]))
    _, asking, asked = pair()
    asked.serve(TEXT, refuse)
    with pytest.raises(Declined) as raised:
        await asking.ask(B, TEXT, NO_ARGUMENTS)
    assert (str(raised.value), raised.value.code) == (text, code)


async def test_invalid_requests_and_answers_that_cannot_be_encoded_are_declined() -> None:
    _, asking, asked = pair()
    asked.serve(Query("size", Size, str, timeout_s=5), always("\ud800"))
    for name, arguments, reason in (
        ("size", {"size": "1"}, "not a valid query"),
        ("size", {"size": 1}, "surrogates"),
        (PAGE_OPERATION, {"key": b"unknown", "at": 0}, "no such page"),
        (PAGE_OPERATION, {}, "key"),
    ):
        with pytest.raises(Declined, match=reason):
            await asking.requests.ask(B, name, arguments, 5)


@pytest.mark.virtual_time
async def test_kept_answers_are_bounded_in_number_size_and_time(monkeypatch: pytest.MonkeyPatch) -> None:
    kept = KeptAnswers()
    keys = [kept.first_page(LONG).key for _ in range(KEPT_MAX + 1)]
    assert kept.size_bytes == KEPT_MAX * len(LONG)
    with pytest.raises(ValueError, match="expired"):
        kept.page(keys[0], PAGE_BYTES)
    monkeypatch.setattr(pages, "KEPT_BYTES_MAX", 3 * len(LONG))
    with pytest.raises(ValueError, match="at most"):
        kept.first_page(4 * LONG)
    key = kept.first_page(3 * LONG).key
    assert kept.size_bytes == 3 * len(LONG)
    for number in (1, 2):
        await asyncio.sleep(KEPT_S - 1)
        assert len(kept.page(key, number * PAGE_BYTES).data) == PAGE_BYTES
    await asyncio.sleep(KEPT_S + 1)
    assert kept.size_bytes == 0


@pytest.mark.parametrize(("size_bytes", "data_bytes"), [(30_000, 0), (30_000, 1), (30_000, 20_000), (29_000, 9000)])
async def test_pages_that_do_not_add_up_are_refused(size_bytes: int, data_bytes: int) -> None:
    with pytest.raises(InvalidAnswer, match="a page of"):
        await read_pages(Page(b"", 30_000, LONG), always(Page(b"", size_bytes, bytes(data_bytes))), 50_000)
