"""Connections to other people's mail servers, counted by site: domains with the same mail hosts share one limit.

Five hundred small domains at one provider would else open hundreds of connections to it. A site begins with 5
connections, gets one more with each session that succeeds, up to 20, and half as many when it refuses one. All of that
is for the whole cluster: each node has its part.

A destination that finds no room waits, and is called in its turn.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import Callable, Hashable
from typing import Final

from smtpraft.errors import SmtpRaftError

log = logging.getLogger(__name__)

FIRST: Final = 5
MOST: Final = 20
INVITED_S: Final = 5.0  # so long a place is kept for who was called


class SiteFull(SmtpRaftError):
    """No connection now: `wait` calls when there is room."""

    def __init__(self, site: Site, who: Hashable) -> None:
        super().__init__("the site has as many connections as it may have")
        self._site = site
        self._who = who

    def wait(self, call: Callable[[], None]) -> None:
        """Have `call` called when it is the turn of who was refused."""
        self._site.wait(self._who, call)


class Site:
    """One set of mail hosts."""

    def __init__(self, nodes: Callable[[], int], first: int = FIRST, most: int = MOST) -> None:
        """`nodes` returns how many nodes share the limit."""
        self._nodes = nodes
        self._limit = float(first)
        self._most = most
        self._waiting: dict[Hashable, Callable[[], None]] = {}
        self._invited: dict[Hashable, float] = {}
        self.connections = 0

    @property
    def limit(self) -> int:
        """Connections of this node."""
        return max(1, -(-int(self._limit) // max(1, self._nodes())))

    @property
    def is_wanted(self) -> bool:
        """True if others wait for a connection: one without work should go."""
        return bool(self._waiting)

    @property
    def is_idle(self) -> bool:
        """True if nobody has a connection, or waits for one."""
        return not (self.connections or self._waiting or self._invited)

    def enter(self, who: Hashable) -> None:
        """Count one more connection.

        Raises:
            SiteFull: there is no room, or others were here first.
        """
        now = asyncio.get_running_loop().time()
        self._invited = {guest: until for guest, until in self._invited.items() if until > now}
        if self._invited.pop(who, None) is None and (
            self._waiting or self.connections + len(self._invited) >= self.limit
        ):
            raise SiteFull(self, who)
        self.connections += 1

    def wait(self, who: Hashable, call: Callable[[], None]) -> None:
        """Have `call` called when it is the turn of `who`: he enters then, or gives up his place."""
        self._waiting.setdefault(who, call)
        self._invite()

    def leave(self) -> None:
        """A connection is over."""
        self.connections -= 1
        self._invite()

    def succeeded(self) -> None:
        """A session was had."""
        self._limit = min(self._limit + 1, self._most)
        self._invite()

    def refused(self) -> None:
        """No session was had while others are open: it wants no more of them."""
        if self.connections:
            self._limit = max(1.0, self._limit / 2)

    def _invite(self) -> None:
        while self._waiting and self.connections + len(self._invited) < self.limit:
            who = next(iter(self._waiting))
            call = self._waiting.pop(who)
            loop = asyncio.get_running_loop()
            self._invited[who] = loop.time() + INVITED_S
            loop.call_later(INVITED_S, self._expire, who)
            call()

    def _expire(self, who: Hashable) -> None:
        until = self._invited.get(who)
        if until is not None and until <= asyncio.get_running_loop().time():
            del self._invited[who]
            self._invite()


class Sites:
    """All of a node."""

    def __init__(self, nodes: Callable[[], int], first: int = FIRST, most: int = MOST) -> None:
        self._make: Callable[[], Site] = lambda: Site(nodes, first, most)
        self._sites: dict[bytes, Site] = {}
        self._sweep_at = 1000

    def of(self, hosts: frozenset[str]) -> Site:
        """Return the site of these hosts."""
        digest = hashlib.sha256("\n".join(sorted(hosts)).encode()).digest()  # the names may take 25 KB
        site = self._sites.get(digest)
        if site is None:
            if len(self._sites) >= self._sweep_at:  # strangers choose how many there are
                self._sites = {key: site for key, site in self._sites.items() if not site.is_idle}
                self._sweep_at = max(1000, 2 * len(self._sites))
            site = self._sites[digest] = self._make()
        return site
