"""Limits the connections to remote mail servers per site. A site is the set of MX hosts that domains have in common.

Without this, five hundred small domains at one provider would open hundreds of connections to it. A site's limit starts
at 5, grows by one with each successful session up to 20, and halves when a session is refused. The limit is
cluster-wide, so each node gets a share.

A destination that finds the site full waits, and is called back in FIFO order.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import Callable, Hashable
from typing import Final

from smtpraft.errors import SmtpRaftError

log = logging.getLogger(__name__)

CONNECTIONS_INITIAL: Final = 5
CONNECTIONS_MAX: Final = 20
RESERVED_S: Final = 5.0  # how long a slot is reserved for a destination that was called back


class SiteFull(SmtpRaftError):
    """The site's connection limit is reached. Use `wait` to be called back when a slot is free."""

    def __init__(self, site: Site, who: Hashable) -> None:
        super().__init__("the site has as many connections as it may have")
        self._site = site
        self._who = who

    def wait(self, call: Callable[[], None]) -> None:
        """Register a callback for when the full site has a free connection again."""
        self._site.wait(self._who, call)


class Site:
    """The connection limit of one set of mail hosts."""

    def __init__(self, nodes: Callable[[], int], first: int = CONNECTIONS_INITIAL, most: int = CONNECTIONS_MAX) -> None:
        """`nodes` returns how many nodes share the limit."""
        self._nodes = nodes
        self._limit = float(first)
        self._most = most
        self._waiting: dict[Hashable, Callable[[], None]] = {}
        self._reserved: dict[Hashable, float] = {}
        self.connections = 0

    @property
    def limit(self) -> int:
        """This node's share of the site's connection limit."""
        return max(1, -(-int(self._limit) // max(1, self._nodes())))

    @property
    def is_wanted(self) -> bool:
        """True if destinations wait for a slot, so that idle connections should be closed."""
        return bool(self._waiting)

    @property
    def is_idle(self) -> bool:
        """True if the site has no connections, no waiters and no reserved slots."""
        return not (self.connections or self._waiting or self._reserved)

    def enter(self, who: Hashable) -> None:
        """Take a connection slot for `who`.

        Raises:
            SiteFull: no slot is free, or other destinations are already waiting.
        """
        now = asyncio.get_running_loop().time()
        self._reserved = {guest: until for guest, until in self._reserved.items() if until > now}
        if self._reserved.pop(who, None) is None and (
            self._waiting or self.connections + len(self._reserved) >= self.limit
        ):
            raise SiteFull(self, who)
        self.connections += 1

    def wait(self, who: Hashable, call: Callable[[], None]) -> None:
        """Call `call` when a slot is free for `who`. The slot is reserved until `enter`, or for `RESERVED_S`."""
        self._waiting.setdefault(who, call)
        self._reserve_slots()

    def leave(self) -> None:
        """Free the slot of a closed connection."""
        self.connections -= 1
        self._reserve_slots()

    def succeeded(self) -> None:
        """Record a successful session, which raises the limit by one."""
        self._limit = min(self._limit + 1, self._most)
        self._reserve_slots()

    def refused(self) -> None:
        """Record a refused session. If others are open, the site is limiting us, so halve the limit."""
        if self.connections:
            self._limit = max(1.0, self._limit / 2)

    def _reserve_slots(self) -> None:
        while self._waiting and self.connections + len(self._reserved) < self.limit:
            who = next(iter(self._waiting))
            call = self._waiting.pop(who)
            loop = asyncio.get_running_loop()
            self._reserved[who] = loop.time() + RESERVED_S
            loop.call_later(RESERVED_S, self._expire, who)
            call()

    def _expire(self, who: Hashable) -> None:
        until = self._reserved.get(who)
        if until is not None and until <= asyncio.get_running_loop().time():
            del self._reserved[who]
            self._reserve_slots()


class Sites:
    """All sites that a node knows."""

    def __init__(self, nodes: Callable[[], int], first: int = CONNECTIONS_INITIAL, most: int = CONNECTIONS_MAX) -> None:
        self._make: Callable[[], Site] = lambda: Site(nodes, first, most)
        self._sites: dict[bytes, Site] = {}
        self._sweep_at = 1000

    def of(self, hosts: frozenset[str]) -> Site:
        """Return the site of these hosts."""
        digest = hashlib.sha256("\n".join(sorted(hosts)).encode()).digest()  # the names may take 25 KB
        site = self._sites.get(digest)
        if site is None:
            if len(self._sites) >= self._sweep_at:  # senders control how many sites there are
                self._sites = {key: site for key, site in self._sites.items() if not site.is_idle}
                self._sweep_at = max(1000, 2 * len(self._sites))
            site = self._sites[digest] = self._make()
        return site
