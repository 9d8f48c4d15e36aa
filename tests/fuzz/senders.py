"""The search for a message, with its DNS records, whose sender checks hold the event loop for long.

The checks run on a real loop, first with empty caches and then with full ones. A *hold* is the processor time of one
pass of that loop. Noise only ever adds time, so a long hold counts only if it is long in each of several runs.
"""

import asyncio
import gc
import hashlib
import time
from base64 import b64encode
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Final, NamedTuple

import uvloop
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicNumbers
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from smtpraft.policy.filters.interface import SenderResults
from smtpraft.policy.filters.senders import dmarc
from smtpraft.policy.filters.senders.checks import SenderChecks, SenderDns, SenderFacts
from smtpraft.protocols.dkim import addresses, verifier
from smtpraft.protocols.dns import message as dns
from smtpraft.protocols.dns.nameservers import NameServers
from smtpraft.protocols.dns.resolver import Resolver
from smtpraft.protocols.dns.spfrecord import SpfRecordCache
from smtpraft.protocols.mail import mailbox
from smtpraft.runtime.pace import Pacer
from smtpraft.runtime.turns import LoopBudget
from tests.rig.growth import LETTER, NUMBER, TEXT, Parser, Shape, shapes

HOLD_S_MAX: Final = 0.010
REPEATS: Final = 3
BLOCK_BYTES: Final = 64 * 1024  # as the session reads them
TEXT_BYTES_MAX: Final = 255 * dns.TEXT_PIECES_MAX

_PLAIN: Final = b"From: a@a.example\r\n\r\n"
_LONG_DOMAIN: Final = "a." * 122 + "example"
_FACTS: Final = SenderFacts("2001:db8::1", _LONG_DOMAIN, "=." * 127 + f"a@{_LONG_DOMAIN}")


@dataclass(frozen=True, slots=True)
class Mail:
    """All that a stranger chooses."""

    content: bytes = _PLAIN
    texts: Mapping[str, Sequence[bytes]] = frozendict()
    """The TXT records of the names with `_domainkey` or `_dmarc`, and under "" of the others. See `_answer`."""


def _answer(mail: Mail, name: str, type: str) -> Sequence[bytes]:
    """Return as many records as are allowed. In a text, `NAME` becomes a number that keeps it out of the caches."""
    match type:
        case "TXT":
            kind = next((each for each in ("_domainkey", "_dmarc") if each in name), "")
            number = hashlib.sha256(name.encode()).hexdigest()[:4].encode()
            return [_in_pieces(text.replace(b"NAME", number)) for text in mail.texts.get(kind, ())]
        case "MX":
            return [b"\0\0" + dns.wire_name(f"{n}.{name[-200:].lstrip('.')}") for n in range(10)]
        case "PTR":
            return [dns.wire_name(f"{n}.{_LONG_DOMAIN}") for n in range(10)]
        case _:
            return [(n + 1 << 9).to_bytes(4 if type == "A" else 16) for n in range(dns.RECORDS_MAX)]


def _in_pieces(text: bytes) -> bytes:
    pieces = [text[at : at + 255] for at in range(0, min(len(text), TEXT_BYTES_MAX), 255)]
    return b"".join(bytes([len(piece)]) + piece for piece in pieces)


async def judged(mail: Mail, clock: Callable[[], float] = time.thread_time) -> tuple[SenderResults, list[float]]:
    """Return the results for `mail`, and the time on `clock` of each pass of the loop."""
    loop, turns, parsing = asyncio.get_running_loop(), LoopBudget(), asyncio.Lock()
    turns.start(loop, clock)
    blocks = [mail.content[at : at + BLOCK_BYTES] for at in range(0, len(mail.content), BLOCK_BYTES)]

    async def query(servers: NameServers, name: str, type: str, turn: asyncio.Lock) -> dns.DnsAnswer:
        async with parsing:  # like the large answers of a real server: one in each pass
            records = tuple(_answer(mail, name, type))
            await asyncio.sleep(0)
        return dns.DnsAnswer(dns.NO_ERROR, False, name, records, 60)

    async def check_twice() -> SenderResults:
        checks = SenderChecks(["example.org"], SenderDns(resolver, SpfRecordCache()), step_s=30)
        for _ in range(2):
            await asyncio.sleep(0)
            turns.begin()
            results, _, _ = await checks.judge(_FACTS, blocks, Pacer(turns))
        return results

    for cache in (mailbox._converted, verifier._key, dmarc._parsed, addresses._authors_in):
        cache.cache_clear()
    resolver = Resolver(["127.0.0.1"], query=query, logs_failures=False)
    task, holds = asyncio.create_task(check_twice()), []
    while not task.done():
        began = clock()
        await asyncio.sleep(0)
        holds.append(clock() - began)
    return task.result(), holds


def longest_hold_s(mail: Mail, enough_s: float = 0.0) -> float:
    """Return the smallest result of `REPEATS` runs, or the first that is below `enough_s`."""
    found: list[float] = []
    gc.disable()
    try:
        while len(found) < REPEATS and not (found and found[-1] < enough_s):
            found.append(max(uvloop.run(judged(mail))[1]))
    finally:
        gc.enable()
    return min(found)


# --- What is tried


class Surface(NamedTuple):
    """One place for hostile text. `mail_of` puts it there, and `sizes_bytes` are just within and beyond limits."""

    mail_of: Callable[[bytes], Mail]
    sizes_bytes: tuple[int, ...]
    frames: tuple[bytes, ...]
    tokens: tuple[bytes, ...]


def _each(*texts: str) -> tuple[bytes, ...]:
    return tuple(text.encode().replace("…".encode(), TEXT) for text in texts)


def _signatures(tags: bytes = b"h=from", form: bytes = b"relaxed", value: bytes = b"") -> bytes:
    """Return as many signatures as are checked. Their body hash is that of an empty body."""
    digest = b64encode(hashlib.sha256(b"").digest())
    start = b"DKIM-Signature: v=1; a=rsa-sha256; c=%b/relaxed; bh=%b; b=%b" % (form, digest, b64encode(value))
    return b"".join(b"%b; d=a.example; s=s%d; %b\r\n" % (start, n, tags) for n in range(verifier.SIGNATURES_MAX))


def rsa_record(key_bits: int, exponent_bits: int) -> bytes:
    """Return a key record whose numbers have only ones, which take longest."""
    key = RSAPublicNumbers(2**exponent_bits - 1, 2**key_bits - 1).public_key()
    return b"n=NAME; p=" + b64encode(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo))


def _with_keys(*records: bytes) -> Mail:
    return Mail(_signatures(value=b"\x7f" * (verifier.KEY_BITS_MAX // 8)) + _PLAIN, {"_domainkey": records})


def _filling_an_answer(text: bytes) -> list[bytes]:
    """Return `text`, and as many near misses as fit beside it."""
    return [text, *[b"x" + text.replace(b"p=", b"q=")] * min(dns.RECORDS_MAX - 1, 60_000 // len(text))]


def _with_policies(text: bytes) -> Mail:
    authors = ", ".join(f"a@{n}.b.c.d.e.f.g.a.example" for n in range(10))
    return Mail(f"From: {authors}\r\n\r\n".encode(), {"_dmarc": _filling_an_answer(text), "": [b"v=spf1 +all"]})


_LETTERS: Final = LETTER.decode() * 20
_ALL_SIGNED: Final = b"h=from" + b":a" * 8000
_BODY_FORMS: Final = b"".join(
    b"DKIM-Signature: v=1; a=rsa-sha256; c=simple/%b; d=a; s=a; h=from; b=; bh=\r\n" % form
    for form in (b"simple", b"relaxed")
)
_RESULTS: Final = "Authentication-Results:"
_WORDS: Final = _each("a", "a.", " ", "(", "()", "\\", '"', "=?", "ü", "\ufdfa", "\u200d", f"{_LETTERS}.", "\r\n ")

SURFACES: Final = {
    "header": Surface(
        lambda text: Mail(_signatures(_ALL_SIGNED) + b"From: a@a.example\r\n" + text + b"\r\n\r\n"),
        (39_000, 950_000, 2_000_000),
        _each("a:…", f"{_RESULTS} example.org;…", "From:\r\n…"),
        _each(
            *("a", " \t", "\ufeff", "\r\n ", "\r\n:", "\r\na:", "\r\na:" + "a \t" * 32, f"\r\n{NUMBER.decode()}:"),
            *("\r\nfrom", f"\r\n{_RESULTS}", "\r\nDKIM-Signature:", "\r\n" + "\ufeff" * 4000),
        ),
    ),
    "body": Surface(
        lambda text: Mail(_BODY_FORMS + _PLAIN + text + b"a\r\n"),
        (4_000_000,),
        (TEXT,),
        _each("a", " ", "a \t", "\r\n", " \r\n", "a\r\n"),
    ),
    "results": Surface(
        lambda text: Mail(b"".join(text.replace(b"N", b"%d" % n) + b"\r\n" for n in range(101)) + _PLAIN),
        (250, 480),
        _each(f"{_RESULTS} N…; none", f"{_RESULTS} (…) N; none"),
        _WORDS,
    ),
    "from": Surface(
        lambda text: Mail(text + b"\r\n\r\n"),
        (250, 4000, 16_000),
        _each("From: …", "From: a@…", "From: … <a@a.example>", "From: =?a?q?…?=", "From: " + "@(" * 49 + "…"),
        (*_WORDS, *_each("@", "=40", "=?a?b?QA?= ", ". ", "a,", f"a@{'.'.join([_LETTERS] * 4)}, ")),
    ),
    "signature": Surface(
        lambda text: Mail(_signatures(text) + b"a:\r\n" * 9000 + _PLAIN),
        (250, 16_000),
        _each("h=from; …", "h=from:…", "h=from; i=@…", "h=from; q=…", "h=from; z=…"),
        (*_WORDS, *_each(";", "a:", ":", f"t{NUMBER.decode()}=;", "b =", "dkim-signature:")),
    ),
    "key": Surface(
        lambda text: _with_keys(*_filling_an_answer(text)),
        (200, 2500),
        tuple(TEXT + b";" + rsa_record(*bits) for bits in ((8192, 64), (8192, 65), (4096, 4095))),
        _each(";", " ", "; ", f"t{NUMBER.decode()}=;", "h=a:"),
    ),
    "spf": Surface(
        lambda text: Mail(texts={"": _filling_an_answer(text)}),
        (30, 250, 2900, 16_000),
        _each("v=spf1 …", "v=spf1 x=…", "v=spf1 a:…", "v=spf1 x=NAME … include:xNAME.example", "v=spf1 mx:NAME.a …"),
        _each("a", "a ", " ", "%%", "%{S}", "%{sr.=}", "%{P}", "a:%{S}%{H} ", "ptr ", "ip6:::1 ", "x=a ", "mx:%{l} "),
    ),
    "dmarc": Surface(
        _with_policies,
        (200, 4000),
        _each("v=DMARC1; p=reject; n=NAME;…", "v=DMARC1; n=NAME; rua=…", "v…"),
        _each(";", "a=;", f"{NUMBER.decode()};", ",", ",a", " "),
    ),
}

WORST: Final = {
    "header-long-field": ("header", "a:…", "a", 950_000),
    "header-signed-fields": ("header", "a:…", "\r\na:" + "a \t" * 32, 950_000),
    "header-short-lines": ("header", "a:…", "\r\n:", 950_000),
    "header-forged-fields": ("header", "a:…", f"\r\n{_RESULTS}", 2_000_000),
    "body": ("body", "…", "\r\n", 4_000_000),
    "results": ("results", f"{_RESULTS} (…) N; none", "()", 480),
    "from": ("from", "From: " + "@(" * 49 + "…", "=?a?b?QA?= ", 16_000),
    "signature": ("signature", "h=from:…", "a:", 16_000),
    "key": ("key", "…;" + rsa_record(8192, 64).decode(), ";", 2500),
    "spf-terms": ("spf", "v=spf1 mx:NAME.a …", "ip6:::1 ", 16_000),
    "spf-macros": ("spf", "v=spf1 a:…", "%{S}", 250),
    "dmarc": ("dmarc", "v=DMARC1; p=reject; n=NAME;…", "a=;", 200),
}
"""The longest holds that the search has found: surface, frame, token and size."""


def worst_mail(name: str) -> Mail:
    """Return an entry of `WORST`."""
    surface, frame, token, size_bytes = WORST[name]
    return SURFACES[surface].mail_of(Shape(*_each(frame), _each(token)).text(size_bytes))


@dataclass(slots=True)
class Holds:
    """What a search found in one surface."""

    count: int = 0
    longest: tuple[float, str] = (0.0, "")
    findings: list[tuple[float, str]] = field(default_factory=list)


def tried(surface: Surface, random: Random, mixed: int) -> Iterator[tuple[Shape, int]]:
    """Yield each token in each frame at each size, then `mixed` random shapes at one size each."""
    parser = Parser(len, 0, surface.frames, surface.tokens)
    for number, shape in enumerate(shapes(parser, random, mixed)):
        is_mixed = number >= len(surface.frames) * len(surface.tokens)
        for size_bytes in [random.choice(surface.sizes_bytes)] if is_mixed else surface.sizes_bytes:
            yield shape, size_bytes


def search(surface: Surface, random: Random, mixed: int) -> Holds:
    """Measure all that `tried` yields."""
    holds = Holds()
    for shape, size_bytes in tried(surface, random, mixed):
        hold_s = longest_hold_s(surface.mail_of(shape.text(size_bytes)), min(holds.longest[0], HOLD_S_MAX))
        found = hold_s, f"{size_bytes} bytes of {shape}"
        holds.count, holds.longest = holds.count + 1, max(holds.longest, found)
        if hold_s > HOLD_S_MAX:
            holds.findings.append(found)
    return holds
