"""Benchmarks SPF, DKIM and DMARC: `make bench`.

An ordinary message has one RSA signature, and its DNS answers are cached. For the worst mail that `make fuzz` has
found, the table has the time of two checks, with empty and with full caches. That time is spread over many passes of
the event loop. The longest pass is printed, and the benchmark fails if it takes over 10 ms.
"""

import asyncio

import pytest
import uvloop
from pytest_benchmark.fixture import BenchmarkFixture

from smtpraft.policy.filters.senders.checks import SenderChecks, SenderDns, SenderFacts
from smtpraft.protocols.dkim.signer import Signer, drafts
from smtpraft.runtime.pace import UNPACED
from tests.fuzz.senders import BLOCK_BYTES, HOLD_S_MAX, WORST, judged, longest_hold_s, worst_mail
from tests.rig.dkim import key_pair, made, message_of, policy
from tests.rig.servers.dns_table import Zone, serving


@pytest.mark.parametrize("size_bytes", [4096, 81_920, 1_048_576])
def bench_an_ordinary_message_is_checked(benchmark: BenchmarkFixture, size_bytes: int) -> None:
    message = message_of("news@shop.example") + (b"X" * 78 + b"\r\n") * (size_bytes // 80)
    signer = Signer([made("shop.example", "s")[0]], lambda blocks: blocks)
    message = signer.completed(drafts(signer.key_names, [message], 0)[0]) + message
    blocks = [message[at : at + BLOCK_BYTES] for at in range(0, len(message), BLOCK_BYTES)]
    facts = SenderFacts("192.0.2.1", "mail.shop.example", "news@shop.example")
    names = {
        "shop.example": {"TXT": ["v=spf1 ip4:192.0.2.0/24 -all"]},
        "s._domainkey.shop.example": {"TXT": [key_pair("rsa")[1].decode()]},
        **policy("shop.example", "p=reject"),
    }

    async def measure() -> str:
        async with serving(Zone(names)) as server:
            checks = SenderChecks(["example.org"], SenderDns.asking([server]), step_s=30)
            await checks.judge(facts, blocks, UNPACED)

        def check() -> str:
            return asyncio.create_task(checks.judge(facts, blocks, UNPACED), eager_start=True).result()[0].summary

        return str(benchmark(check))

    benchmark.group = "sender checks: an ordinary message"
    assert uvloop.run(measure()) == "spf=pass dkim=pass dmarc=pass"


@pytest.mark.parametrize("name", WORST)
def bench_the_worst_mail_is_checked(benchmark: BenchmarkFixture, capsys: pytest.CaptureFixture[str], name: str) -> None:
    mail = worst_mail(name)
    benchmark.group = "sender checks: the worst mail"
    benchmark.pedantic(lambda: uvloop.run(judged(mail)), rounds=3)  # type: ignore[no-untyped-call]
    if benchmark.enabled:
        hold_s = benchmark.extra_info["longest_hold_s"] = longest_hold_s(mail)
        with capsys.disabled():
            print(f"\n{name} holds the loop for {hold_s * 1000:.1f} ms")
        assert hold_s <= HOLD_S_MAX
