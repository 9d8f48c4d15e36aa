"""Counts failed logins in each node's memory. Only a resulting ban is written to the log."""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Callable
from typing import Final

from smtpraft.logins.bans import Bans, network_of

A_MINUTE: Final = 10
A_DAY: Final = 50
NETWORKS_MAX: Final = 20_000  # 10 MB at 50 failures each; beyond it the least recently failed is dropped
_MINUTE_S: Final = 60.0
_DAY_S: Final = 86_400.0


class FailedLogins:
    """Counts a node's failed logins by client network, and bans networks that exceed a limit."""

    def __init__(self, bans: Bans, *, is_exempt: Callable[[str], bool], now_s: Callable[[], float]) -> None:
        """Failures of clients for which `is_exempt` is True are not counted. `now_s` is a monotonic clock."""
        self._bans = bans
        self._is_exempt = is_exempt
        self._now_s = now_s
        self._failures: dict[str, array[float]] = {}

    def refuses(self, client: str) -> bool:
        """True if `client` is banned from logging in."""
        return self._bans.holds(client)

    def failed(self, client: str) -> None:
        """Count a failed login, and ban the client's network if it has reached a limit."""
        if self._is_exempt(client):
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
            if not self.refuses(client):  # a concurrent attempt may have started the ban
                self._bans.begin(client, len(times))
            return
        self._failures[network] = times
        if len(self._failures) > NETWORKS_MAX:
            del self._failures[next(iter(self._failures))]
