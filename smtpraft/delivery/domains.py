"""What a node has for its `mx:` routes: the servers of each domain, and defaults that strangers' servers like.

The libraries behind it take a quarter of a second to load, and 10 MB: a node without such a route does neither.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import Final

from smtpraft.config import DeliverySettings
from smtpraft.delivery.internet.sites import FIRST, MOST, Sites
from smtpraft.delivery.records import Remembered
from smtpraft.delivery.smtp.servers import ServerSet

MESSAGES_PER_CONNECTION: Final = 100  # where it is not set: large providers end a session after so many
PROBE_S: Final = 30.0
"""Before a domain that is down is tried again: thousands of strangers' may be, and none of them is our relay."""
RETRY_S: Final = (300.0, 600.0, 1200.0, 2400.0, 4800.0, 9600.0, 14_400.0)
"""Where `retry_s` is not set: greylisting wants five minutes; a relay of one's own, that is restarted, one."""

_DEFAULTS: Final = DeliverySettings()


def connections(settings: DeliverySettings) -> tuple[int, int]:
    """Return how many connections a site gets at first, and at most."""
    given = settings.connections_per_route
    return (FIRST, MOST) if given == _DEFAULTS.connections_per_route else (given, given)


def messages_per_connection(settings: DeliverySettings) -> int:
    """Return after how many messages a connection is replaced."""
    given = settings.messages_per_connection
    return MESSAGES_PER_CONNECTION if given == _DEFAULTS.messages_per_connection else given


def retry_s(settings: DeliverySettings) -> Sequence[float]:
    """Return when mail to a domain is tried again."""
    return RETRY_S if settings.retry_s == _DEFAULTS.retry_s else settings.retry_s


class Domains:
    """Loop thread only."""

    def __init__(
        self,
        settings: DeliverySettings,
        *,
        is_us: Callable[[str], bool],
        rng: random.Random,
        now_ms: Callable[[], int],
        nodes: Callable[[], int],
        records: Remembered | None = None,
    ) -> None:
        """`is_us` tells the names and addresses of the cluster, `nodes` how many nodes it has, `now_ms` its time."""
        import smtpraft.delivery.tls.dane  # noqa: F401 - loaded now, and not when the first server needs it
        from smtpraft.delivery.internet.servers import DomainServers, internet_of

        sites = Sites(nodes, *connections(settings))
        internet = internet_of(settings, is_us=is_us, rng=rng, now_ms=now_ms, sites=sites, records=records)
        self.servers: Callable[[str], ServerSet] = lambda domain: DomainServers(domain, internet)
        """Returns the servers of a domain."""
        self.close = internet.close
        """Stops the work in the background."""
