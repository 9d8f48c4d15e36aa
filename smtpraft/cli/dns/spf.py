"""A partial SPF evaluator (RFC 7208), enough to check that the nodes may send mail for a domain.

Macros, `exists` and `ptr` depend on the message or are deprecated. Here they never match.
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


class SpfTempError(Exception):
    """A DNS lookup failed (`temperror`, RFC 7208 §2.6.6)."""


class SpfPermError(Exception):
    """The SPF record is invalid (`permerror`, RFC 7208 §2.6.7)."""


def spf_of(texts: Sequence[str]) -> list[str]:
    """Return the SPF records among the TXT records `texts`."""
    return [text for text in texts if text.lower() == _VERSION or text.lower().startswith(f"{_VERSION} ")]


async def unauthorized(dns: Dns, domain: str, record: str, addresses: Sequence[str]) -> list[str]:
    """Return the `addresses` that the SPF `record` of `domain` does not authorize.

    Raises:
        SpfTempError: DNS did not answer.
        SpfPermError: receivers cannot use the record.
    """
    return [address for address in addresses if not await _Check(dns, address).passes(domain, record)]


def with_addresses(record: str, addresses: Sequence[str]) -> str:
    """Return `record` with `addresses` added at the front, because terms after `all` are ignored."""
    named = [f"ip{'6' if ':' in address else '4'}:{address}" for address in addresses]
    return " ".join([_VERSION, *named, *record.split()[1:]])


class _Check:
    """The evaluation of SPF for one IP address. It counts DNS lookups across includes and redirects."""

    def __init__(self, dns: Dns, address: str) -> None:
        self._dns = dns
        self._address = ipaddress.ip_address(address)
        self._lookups = 0

    async def passes(self, domain: str, record: str) -> bool:
        """True if `record`, the SPF record of `domain`, evaluates to `pass` for the address."""
        redirect = ""
        for term in record.split()[1:]:
            parts = _TERM.fullmatch(term)
            if parts is None:
                raise SpfPermError(f"it contains the invalid term {term!r}")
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
                return await self._matches_host(place, length)
            case "mx":
                self._count()
                exchangers = _records_of(await self._dns.exchangers(place))
                return any(
                    [await self._matches_host(exchanger.host, length) for exchanger in exchangers if exchanger.host]
                )
        raise SpfPermError(f"it contains the unknown mechanism {name!r}")

    async def _passes_at(self, domain: str) -> bool:
        self._count()
        records = spf_of(_records_of(await self._dns.texts(domain)))
        if len(records) != 1:
            raise SpfPermError(f"it refers to {domain}, which has {len(records) or 'no'} SPF records")
        return await self.passes(domain, records[0])

    async def _matches_host(self, host: str, lengths: str) -> bool:
        """True if the address matches one of `host` within the prefix `lengths` (IPv4 and IPv6, as in `24//64`)."""
        ipv4, _, ipv6 = lengths.partition("/")
        length = (ipv6.removeprefix("/") or "128") if self._address.version == 6 else (ipv4 or "32")
        found = _records_of(await self._dns.addresses(host, ipv6=self._address.version == 6))
        return any(self._is_in(f"{address}/{length}") for address in found)

    def _is_in(self, network: str) -> bool:
        try:
            return self._address in ipaddress.ip_network(network, strict=False)
        except ValueError:
            raise SpfPermError(f"it contains the invalid network {network!r}") from None

    def _count(self) -> None:
        self._lookups += 1
        if self._lookups > LOOKUPS_MAX:
            raise SpfPermError(f"it needs more than {LOOKUPS_MAX} DNS lookups")


def _records_of(answer: Found[_Record]) -> Sequence[_Record]:
    if answer.kind is Kind.FAILED:
        raise SpfTempError(answer.reason)
    return answer.records
