"""Evaluates SPF (RFC 7208).

The RFC limits the lookups of an evaluation, but not its text. So the records of one evaluation are limited here too,
and `exp=`, whose text nobody reads, is not looked up.
"""

import asyncio
import socket
from collections.abc import Iterable
from typing import Final, NamedTuple, Protocol

from smtpraft.protocols.dns.resolver import Dns, Found, Kind
from smtpraft.protocols.dns.spfrecord import (
    SpfDirective,
    SpfPermError,
    SpfRecordCache,
    SpfTempError,
    expand,
    is_spf,
    packed,
    parsing,
)
from smtpraft.protocols.mail.mailbox import dns_name, split
from smtpraft.runtime.pace import UNPACED, Pacer

TIME_S: Final = 20.0  # this and the next three are from §4.6.4
DNS_TERMS_MAX: Final = 10
VOID_TERMS_MAX: Final = 2
HOSTS_MAX: Final = 10  # of an `mx` term, and of the client's PTR records
RECORDS_CHARS_MAX: Final = 32 * 1024  # this and the next two are for all records of an evaluation together
MACROS_MAX: Final = 64
REVERSE_MACROS_MAX: Final = 8

_IPV4_MAPPED: Final = bytes(10) + b"\xff\xff"  # RFC 4291 §2.5.5.2


class AllDns(Dns, Protocol):
    """The DNS queries of delivery, plus reverse lookups."""

    async def pointers(self, address: str) -> Found[str]: ...


class SpfVerdict(NamedTuple):
    """The outcome of an evaluation."""

    result: str
    """One of the seven results of RFC 7208 §2.6, in lower case."""
    reason: str = ""
    """The cause of a `temperror` or `permerror`. It may quote DNS records."""


def checked_domain(sender: str, helo: str) -> str:
    """Return the domain of `sender`, or `helo` for the null sender (RFC 7208 §2.4); "" if it is not a DNS name."""
    return dns_name(split(sender)[1] if sender else helo)


async def evaluate(dns: AllDns, address: str, sender: str, helo: str = "", *, record: str | None = None) -> SpfVerdict:
    """Return whether the client at `address` may send for `sender`. `record`, if given, replaces the domain's own."""
    try:
        async with asyncio.timeout(TIME_S):
            return await evaluate_untimed(dns, address, sender, helo, record=record)
    except TimeoutError:
        return SpfVerdict("temperror", f"the lookups took more than {TIME_S:g} s")


async def evaluate_untimed(
    dns: AllDns,
    address: str,
    sender: str,
    helo: str = "",
    *,
    record: str | None = None,
    cache: SpfRecordCache | None = None,
    pace: Pacer = UNPACED,
) -> SpfVerdict:
    """Like `evaluate`, for a caller that limits the time. Reading each answer and each term is a step of `pace`."""
    domain = checked_domain(sender, helo)
    if not domain or not address:
        return SpfVerdict("none")
    evaluation = _Evaluation(dns, address, (sender, domain, helo), cache or SpfRecordCache(), pace)
    try:
        return SpfVerdict(await evaluation.check_host(domain, record))
    except SpfTempError as error:
        return SpfVerdict("temperror", str(error))
    except SpfPermError as error:
        return SpfVerdict("permerror", str(error))


class _Evaluation:
    """One client and sender, and what they have used of the limits. Methods raise SpfTempError and SpfPermError."""

    def __init__(
        self, dns: AllDns, address: str, names: tuple[str, str, str], cache: SpfRecordCache, pace: Pacer
    ) -> None:
        """`names` are the sender, the domain that is checked, and the name in EHLO."""
        self._dns = dns
        self._names = names
        self._cache = cache
        self._pace = pace
        self._client = client = packed(address.partition("%")[0]).removeprefix(_IPV4_MAPPED)
        self._width_bits = 8 * len(client)
        self._is_ipv6 = self._width_bits == 128
        self._number = int.from_bytes(client)
        self._dns_terms = self._void_terms = 0
        self._texts = ""
        self._client_names: list[str] | None = None

    async def check_host(self, domain: str, text: str | None = None) -> str:
        """Return the result of the record of `domain`, or of `text` in its place (§4)."""
        if text is None:
            texts = list(filter(is_spf, _answer(await self._dns.texts(domain)))) if "." in domain else []
            if not texts:
                return "none"
            if len(texts) > 1:
                raise SpfPermError(f"{domain} has more than one SPF record")
            [text] = texts
        await self._pace.step()
        self._count(text)
        if (record := self._cache.get(text)) is None:
            record = await self._pace.run(parsing(text))
            self._cache.put(text, record)
        for directive in record.directives:
            if directive.network:  # most terms; they need no coroutine
                matches = self._is_in(directive.network, self._prefix_bits(directive))
            else:
                matches = await self._matches(directive, domain)
            if matches:
                return directive.result
        if record.redirect:
            return await self._follow("redirect=", await self._target(record.redirect, domain))
        return "neutral"

    def _count(self, text: str) -> None:
        self._texts += text.lower()
        if (
            len(self._texts) > RECORDS_CHARS_MAX
            or self._texts.count("%") > MACROS_MAX
            or self._texts.count("%{p") > REVERSE_MACROS_MAX
        ):
            raise SpfPermError("the records are too long, or have too many macros")

    async def _follow(self, term: str, domain: str) -> str:
        result = await self.check_host(domain)
        if result == "none":
            raise SpfPermError(f"{term}{domain} has no SPF record")
        return result

    # The mechanisms (§5).

    async def _matches(self, directive: SpfDirective, domain: str) -> bool:
        """True if the client matches a mechanism other than `ip4` and `ip6`."""
        bits = self._prefix_bits(directive)
        if directive.mechanism == "all":
            return True
        name = await self._target(directive.target, domain)
        match directive.mechanism:
            case "include":
                return await self._follow("include:", name) == "pass"
            case "exists":
                return bool(self._term_answer(await self._dns.addresses(name, ipv6=False)))
            case "a":
                return self._is_near(self._term_answer(await self._addresses(name)), bits)
            case "mx":
                return await self._is_exchanger(name, bits)
            case _:
                return any(_is_within(each, name) for each in await self._validated_names())

    async def _is_exchanger(self, domain: str, bits: int) -> bool:
        exchangers = self._term_answer(await self._dns.exchangers(domain))
        if len(exchangers) > HOSTS_MAX:
            raise SpfPermError(f"{domain} has more than {HOSTS_MAX} MX records")
        for _, host in sorted(exchangers):
            if host and self._is_near(_answer(await self._addresses(host)), bits):
                return True
        return False

    async def _validated_names(self) -> list[str]:
        """Return the client's names that lead back to its address. Here a failed lookup is no error (§5.5)."""
        if self._client_names is None:
            self._client_names = []
            for name in (await self._dns.pointers(self._address())).records[:HOSTS_MAX]:
                if self._client in map(packed, (await self._addresses(name)).records):
                    self._client_names.append(name.lower())
        return self._client_names

    def _prefix_bits(self, directive: SpfDirective) -> int:
        return directive.ipv6_bits if self._is_ipv6 else directive.ipv4_bits

    def _is_near(self, addresses: Iterable[str], bits: int) -> bool:
        """True if the client's address has the same first `bits` as one of `addresses`."""
        return any(self._is_in(packed(each), bits) for each in addresses)

    def _is_in(self, network: bytes, bits: int) -> bool:
        """True if the client's address has the same family and the same first `bits` as `network`."""
        width = self._width_bits
        return 8 * len(network) == width and not (int.from_bytes(network) ^ self._number) >> (width - bits)

    # Lookups and their limits (§4.6.4).

    async def _target(self, target: str, domain: str) -> str:
        """Count a term that needs DNS, and return the name that it asks for."""
        self._dns_terms += 1
        if self._dns_terms > DNS_TERMS_MAX:
            raise SpfPermError(f"more than {DNS_TERMS_MAX} terms need a DNS lookup")
        if not target:
            return domain
        return expand(target, await self._macros(target, domain) if "%" in target else {}).lower()

    async def _macros(self, target: str, domain: str) -> dict[str, str]:
        """Return the text of each macro's letter (§7.2), for a `target` in the record of `domain`."""
        sender, checked, helo = self._names
        local_part = split(sender)[0] or "postmaster"
        values = {
            "s": f"{local_part}@{checked}",
            "l": local_part,
            "o": checked,
            "d": domain,
            "h": helo,
            "i": ".".join(self._client.hex()) if self._is_ipv6 else self._address(),
            "v": "ip6" if self._is_ipv6 else "in-addr",
        }
        if "%{p" in target.lower():
            names = await self._validated_names()
            values["p"] = max(names, key=lambda each: (each == domain, _is_within(each, domain)), default="unknown")
        await self._pace.step()
        return values

    def _address(self) -> str:
        return socket.inet_ntop(socket.AF_INET6 if self._is_ipv6 else socket.AF_INET, self._client)

    async def _addresses(self, host: str) -> Found[str]:
        found = await self._dns.addresses(host, ipv6=self._is_ipv6)
        await self._pace.step()
        return found

    def _term_answer[Record](self, found: Found[Record]) -> tuple[Record, ...]:
        """Like `_answer`, for a term's own lookup. Only that can be void: an MX host may lack the client's family."""
        records = _answer(found)
        self._void_terms += not records
        if self._void_terms > VOID_TERMS_MAX:
            raise SpfPermError(f"more than {VOID_TERMS_MAX} terms find nothing in DNS")
        return records


def _answer[Record](found: Found[Record]) -> tuple[Record, ...]:
    if found.kind is Kind.FAILED:
        raise SpfTempError(found.reason)
    return found.records


def _is_within(name: str, domain: str) -> bool:
    return f".{name}".endswith(f".{domain}")
