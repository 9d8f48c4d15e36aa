"""SPF through our resolver and a real name server: the official suite of RFC 7208, and our own limits."""

import gc
import tracemalloc
from typing import Any

import pytest
import yaml

from smtpraft.protocols.dns import spf, spfrecord
from smtpraft.protocols.dns.resolver import Resolver
from smtpraft.protocols.dns.spfrecord import SpfRecordCache
from tests.rig.servers.dns_table import Zone, serving
from tests.rig.vectors import VECTORS, needs_vectors


async def result_of(
    zone: Zone, address: str = "192.0.2.1", sender: str = "a@a.example", helo: str = "h.example"
) -> str:
    async with serving(zone) as server:
        return (await spf.evaluate(Resolver([server]), address, sender, helo)).result


def records_of(entries: list[Any]) -> dict[str, Any]:
    """Convert the entries of one name in the official suite."""
    records: dict[str, Any] = {}
    for entry in entries:
        if entry == "TIMEOUT":
            records["*"] = "SERVFAIL"
            continue
        [(type, value)] = entry.items()
        texts = records.setdefault(type, [])
        if value != "NONE":
            texts.append(value[1] if type == "MX" else "".join(value))
    if "SPF" in records:
        records.setdefault("TXT", records["SPF"])
    return records


@needs_vectors
async def test_all_official_cases_get_their_result() -> None:
    wrong, count = {}, 0
    for section in yaml.safe_load_all((VECTORS / "spf" / "rfc7208-tests.yml").read_bytes()):
        zone = Zone({name: records_of(entries) for name, entries in section["zonedata"].items()})
        async with serving(zone) as server:
            for name, case in section["tests"].items():
                verdict = await spf.evaluate(Resolver([server]), case["host"], case["mailfrom"], case["helo"])
                count += 1
                if verdict.result not in (case["result"] if isinstance(case["result"], list) else [case["result"]]):
                    wrong[name] = verdict
    assert (count, wrong) == (203, {})


@pytest.mark.parametrize(
    ("record", "address", "result"),
    [
        ("ip4:192.0.2.0/24 -all", "192.0.2.1", "pass"),
        ("ip4:192.0.2.0/24 -all", "::ffff:192.0.2.1", "pass"),
        ("ip4:192.0.2.0/24 -all", "192.0.3.1", "fail"),
        ("ip6:fe80::/64 -all", "fe80::1%eth0", "pass"),
        ("mx ~all", "192.0.2.25", "pass"),
        ("mx ~all", "2001:db8::25", "pass"),
        ("mx ~all", "192.0.2.1", "softfail"),
        ("ptr:a.example", "192.0.2.25", "pass"),
        ("a:mx.a.example", "192.0.2.1", "neutral"),
        ("include:down.example -all", "192.0.2.1", "temperror"),
        ("include:a.example", "192.0.2.1", "permerror"),
        ("x=%{d" + "1" * 5000 + "} +all", "192.0.2.1", "permerror"),
        ("+all", "", "none"),
    ],
    ids=lambda text: text[:30],
)
async def test_a_record_gives_its_result(record: str, address: str, result: str) -> None:
    zone = Zone(
        {
            "a.example": {"TXT": ["other text", f"v=spf1 {record}"], "MX": ["mx.a.example"]},
            "mx.a.example": {"A": ["192.0.2.25"], "AAAA": ["2001:db8::25"]},
            "25.2.0.192.in-addr.arpa": {"PTR": ["mx.a.example"]},
            "down.example": {"*": "SERVFAIL"},
        }
    )
    assert await result_of(zone, address) == result


@pytest.mark.parametrize(
    ("sender", "helo", "result"),
    [
        ("", "A.example.", "pass"),
        ("a@bücher.example", "", "pass"),
        ('"a@b.example"@a.example', "", "pass"),
        ("", "x@a.example", "none"),
        ("", "[192.0.2.1]", "none"),
        ("a.example", "a.example", "none"),
    ],
)
async def test_only_a_dns_name_is_checked(sender: str, helo: str, result: str) -> None:
    zone = Zone({name: {"TXT": ["v=spf1 +all"]} for name in ("a.example", "xn--bcher-kva.example")})
    assert await result_of(zone, sender=sender, helo=helo) == result
    assert len(zone.asked) == (result == "pass")


@pytest.mark.parametrize(("terms", "result"), [("a mx", "pass"), ("a mx a:0.example a:1.example", "permerror")])
async def test_the_limit_on_empty_answers_counts_terms_and_not_the_hosts_of_one(terms: str, result: str) -> None:
    """RFC 7208 §4.6.4."""
    hosts = {f"{number}.example": {"A": [f"192.0.2.{number}"]} for number in range(3)}
    zone = Zone({"a.example": {"TXT": [f"v=spf1 {terms} ip6:2001:db8::/32 -all"], "MX": list(hosts)}, **hosts})
    assert await result_of(zone, "2001:db8::9") == result


@pytest.mark.parametrize(
    ("target", "name"),
    [
        ("%{ir}.%{v}.%{d1}", "1.2.0.192.in-addr.example"),
        ("%{l1r+}.%{l+-}.%{o}", "ann.ann.x.y.a.example"),
        ("%{S}%-%%.%{p}.%{h}", "ann%2bx-y%40a.example%20%.unknown.h.example"),
        ("%{d}." * 30 + "test", "example." + "a.example." * 24 + "test"),
    ],
)
async def test_macros_are_expanded_and_a_long_name_loses_its_first_labels(target: str, name: str) -> None:
    zone = Zone({"a.example": {"TXT": [f"v=spf1 exists:{target}"]}})
    await result_of(zone, sender="ann+x-y@a.example")
    assert zone.asked[-1] == name


async def test_silent_name_servers_end_the_evaluation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spf, "TIME_S", 0.01)
    assert await result_of(Zone({"a.example": {"*": "SILENT"}})) == "temperror"


async def test_the_explanation_is_not_looked_up() -> None:
    zone = Zone({"a.example": {"TXT": ["v=spf1 -all exp=why.example"]}, "why.example": {"TXT": ["%{p}" * 4000]}})
    assert await result_of(zone) == "fail"
    assert zone.asked == ["a.example"]


@pytest.mark.parametrize(
    ("term", "count_max"),
    [(" x=%{d}", spf.MACROS_MAX), (" x=%{P}", spf.REVERSE_MACROS_MAX), (" x=" + "a" * 1010, 32)],
    ids=["macros", "reverse macros", "size"],
)
async def test_the_records_of_an_evaluation_are_limited_together(term: str, count_max: int) -> None:
    for extra, result in ((0, "pass"), (1, "permerror")):
        texts = [f"v=spf1 redirect={number + 1}.example{term * (count_max // 4)}" for number in range(4)]
        texts.append(f"v=spf1 +all{term * extra}")
        zone = Zone({f"{number}.example": {"TXT": [text]} for number, text in enumerate(texts)})
        assert await result_of(zone, sender="a@0.example") == result


async def test_a_cached_record_is_judged_for_each_client_and_a_changed_record_anew() -> None:
    cache, resolver = SpfRecordCache(), Resolver(["127.0.0.1"])
    first, second = "v=spf1 ip4:192.0.2.0/25 ip6:2001:db8::/32 -all", "v=spf1 ip4:192.0.2.128/25 ~all"
    cases = [
        (first, "192.0.2.1", "pass"),
        (first, "192.0.2.128", "fail"),
        (first, "2001:db8::1", "pass"),
        (first, "32.1.13.184", "fail"),  # the first four bytes of the IPv6 network
        (second, "192.0.2.1", "softfail"),
        *[("v=spf1 +all ip4:x", "192.0.2.1", "permerror")] * 2,
    ]
    for record, address, result in cases:
        verdict = await spf.evaluate_untimed(resolver, address, "a@a.example", record=record, cache=cache)
        assert verdict.result == result, (record, address)
    assert cache.get(first) == spfrecord.parse(first)


def put(cache: SpfRecordCache, text: str) -> None:
    cache.put(text, spfrecord.parse(text))


@pytest.mark.parametrize(
    "terms", ["", " a" * 200, " ip6:2001:db8::/32" * 100, f" a:{'x' * 20_000}.example", " a" * 1000], ids=len
)
def test_the_cache_of_records_stays_within_its_bytes(terms: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spfrecord, "CACHE_BYTES_MAX", 200_000)
    cache = SpfRecordCache()
    tracemalloc.start()
    try:
        for number in range(20 if terms else 2000):
            put(cache, f"v=spf1 a:{number}.example{terms}")
        gc.collect()  # also empties the interpreter's lists of free tuples
        used_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert used_bytes <= 200_000


def test_a_huge_record_does_not_evict_the_others() -> None:
    cache = SpfRecordCache()
    put(cache, "v=spf1 mx -all")
    for number in range(2):
        put(cache, f"v=spf1 a:{number}.example" + " a" * 15_000)
    assert cache.get("v=spf1 mx -all")
