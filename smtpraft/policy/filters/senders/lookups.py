"""DNS lookups with a deadline. A late answer is a failed lookup, so slow DNS never makes a filter's step time out."""

import asyncio
from collections.abc import Awaitable
from typing import Final

from smtpraft.protocols.dns.resolver import Found, Kind, Resolver
from smtpraft.runtime.pace import UNPACED, Pacer

PENDING_MAX: Final = 2000  # lookups of one filter that are running or waiting; strangers choose the names

_LATE: Final[Found[str]] = Found(Kind.FAILED, reason="no answer in time")


def dns_wait_s(step_s: float, wait_s_max: float) -> float:
    """Return how long a step may wait for DNS: `wait_s_max`, but well within its own time limit `step_s`."""
    return min(wait_s_max, step_s / 2)


class TimedLookups:
    """Lookups that all end within `wait_s` from now. Cached answers are still returned afterwards."""

    def __init__(self, dns: Resolver, wait_s: float, pace: Pacer = UNPACED) -> None:
        """Reading the records of `texts` is a step of `pace`."""
        self._dns = dns
        self._pace = pace
        self._deadline = asyncio.get_running_loop().time() + wait_s

    @property
    def left_s(self) -> float:
        """The time until the deadline; negative after it."""
        return self._deadline - asyncio.get_running_loop().time()

    async def texts(self, name: str) -> Found[str]:
        """Return the TXT records of `name`."""
        found = self._dns.cached_texts(name) or await self._in_time(self._dns.texts(name))
        await self._pace.step()
        return found

    async def addresses(self, name: str) -> Found[str]:
        """Return the A records of `name`."""
        return await self._in_time(self._dns.addresses(name, ipv6=False))

    async def _in_time(self, lookup: Awaitable[Found[str]]) -> Found[str]:
        try:
            async with asyncio.timeout_at(self._deadline):
                return await lookup
        except TimeoutError:
            return _LATE
