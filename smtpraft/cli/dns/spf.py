"""The part of SPF (RFC 7208) that tells an operator whether his nodes may send the mail of a domain.

Macros, `exists` and `ptr` depend on the message, or are not for use any more: here they name nobody.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Sequence
from typing import Final, TypeVar

from smtpraft.delivery.internet.resolver import Dns, Found, Kind

LOOKUPS_MAX: Final = 10  # RFC 7208 §4.6.4
_VERSION: Final = "v=spf1"
_TERM: Final = re.compile(r"([+?~-]?)([A-Za-z][\w.-]*)([:=/]?)(.*)", re.ASCII)

_Record = TypeVar("_Record")


class Unsure(Exception):
    """DNS did not answer; the text says why."""


class Useless(Exception):
    """Receivers cannot use the record; the text says why."""


def spf_of(texts: Sequence[str]) -> list[str]:
    """Return those of a name's TXT records that are for SPF."""
    return [text for text in texts if text.lower() == _VERSION or text.lower().startswith(f"{_VERSION} ")]


async def unnamed(dns: Dns, domain: str, record: str, addresses: Sequence[str]) -> list[str]:
    """Return those of `addresses` that may not send mail of `domain` by its SPF record.

    Raises:
        Unsure: DNS did not answer.
        Useless: receivers cannot use the record.
    """
    return [address for address in addresses if not await _Check(dns, address).passes(domain, record)]


def with_addresses(record: str, addresses: Sequence[str]) -> str:
    """Return an SPF record that names these addresses too. They come first: nothing after `all` counts."""
    named = [f"ip{'6' if ':' in address else '4'}:{address}" for address in addresses]
    return " ".join([_VERSION, *named, *record.split()[1:]])


class _Check:
    """Of one address."""

    def __init__(self, dns: Dns, address: str) -> None:
        self._dns = dns
        self._address = ipaddress.ip_address(address)
        self._lookups = 0

    async def passes(self, domain: str, record: str) -> bool:
        """Return whether `record`, that of `domain`, lets the address pass."""
        redirect = ""
        for term in record.split()[1:]:
            parts = _TERM.fullmatch(term)
            if parts is None:
                raise Useless(f"it holds {term!r}, which means nothing")
            sign, name, separator, argument = parts.groups()
            if separator == "=":
                redirect = argument if name.lower() == "redirect" else redirect
                continue
            if separator == "/":
                argument = f"/{argument}"
            if await self._matches(name.lower(), argument, domain):
                return sign in ("", "+")
        return bool(redirect) and await self._passes_at(redirect)

    async def _matches(self, name: str, argument: str, domain: str) -> bool:
        if name in ("ip4", "ip6"):
            return self._is_in(argument)
        place, _, length = argument.partition("/")
        place = place or domain
        match name:
            case "all":
                return True
            case "exists" | "ptr":
                return False
            case _ if "%" in argument:
                return False
            case "include":
                return await self._passes_at(place)
            case "a":
                self._count()
                return await self._is_of(place, length)
            case "mx":
                self._count()
                exchangers = _known(await self._dns.exchangers(place))
                return any([await self._is_of(exchanger.host, length) for exchanger in exchangers if exchanger.host])
        raise Useless(f"it holds {name!r}, which means nothing")

    async def _passes_at(self, domain: str) -> bool:
        self._count()
        records = spf_of(_known(await self._dns.texts(domain)))
        if len(records) != 1:
            raise Useless(f"it refers to {domain}, which has {len(records) or 'no'} SPF records")
        return await self.passes(domain, records[0])

    async def _is_of(self, host: str, lengths: str) -> bool:
        """Return whether the address is one of `host`, or in a network of that `lengths`, as in `24//64`, around it."""
        ipv4, _, ipv6 = lengths.partition("/")
        length = (ipv6.removeprefix("/") or "128") if self._address.version == 6 else (ipv4 or "32")
        found = _known(await self._dns.addresses(host, ipv6=self._address.version == 6))
        return any(self._is_in(f"{address}/{length}") for address in found)

    def _is_in(self, network: str) -> bool:
        try:
            return self._address in ipaddress.ip_network(network, strict=False)
        except ValueError:
            raise Useless(f"it holds {network!r}, which is no network") from None

    def _count(self) -> None:
        self._lookups += 1
        if self._lookups > LOOKUPS_MAX:
            raise Useless(f"it takes more than {LOOKUPS_MAX} questions to DNS")


def _known(answer: Found[_Record]) -> Sequence[_Record]:
    if answer.kind is Kind.FAILED:
        raise Unsure(answer.reason)
    return answer.records
