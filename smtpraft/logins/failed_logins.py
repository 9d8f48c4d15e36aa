"""Wrong passwords, counted on each node in memory: a failure costs the log nothing, only a ban is committed."""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Callable
from typing import Final

from smtpraft.logins.bans import Bans, network_of

A_MINUTE: Final = 10
A_DAY: Final = 50
NETWORKS_MAX: Final = 20_000  # with 50 failures each, 10 MB; then who has failed longest ago is forgotten
_MINUTE_S: Final = 60.0
_DAY_S: Final = 86_400.0


class Guesses:
    """One per node."""

    def __init__(self, bans: Bans, *, spares: Callable[[str], bool], now_s: Callable[[], float]) -> None:
        """`spares` tells whose failures do not count, `now_s` how much time has passed."""
        self._bans = bans
        self._spares = spares
        self._now_s = now_s
        self._failures: dict[str, array[float]] = {}

    def refuses(self, client: str) -> bool:
        """True if `client` gets no further try."""
        return self._bans.holds(client)

    def failed(self, client: str) -> None:
        """Count a wrong password, and ban whoever has too many."""
        if self._spares(client):
            return
        try:
            network = network_of(client)
        except ValueError:
            return  # a Unix socket
        now_s = self._now_s()
        times = self._failures.pop(network, None) or array("d")
        del times[: bisect_left(times, now_s - _DAY_S)]
        times.append(now_s)
        if len(times) >= A_DAY or len(times) - bisect_left(times, now_s - _MINUTE_S) >= A_MINUTE:
            if not self.refuses(client):  # several were on their way
                self._bans.begin(client, len(times))
            return
        self._failures[network] = times
        if len(self._failures) > NETWORKS_MAX:
            del self._failures[next(iter(self._failures))]
