"""Decides which filters would fail the next message. A filter with `failure = "accept"` never does. No I/O.

There are two signs. A *probe* goes through the real filter process: it creates each handler, and connects to each
milter. It calls no hook, because a handler may act on any message that it gets. So a filter that fails only on mail is
known by a *run*: several failed messages, and none between them that it has judged.

The probe runs every 5 s. The node is not ready in either of these cases:

- A filter has failed its last two probes. A milter must answer each probe within 5 s.
- A filter has failed on three messages in a row. Messages from the same stranger (IPv4 address or IPv6 /64) count as
  one. The node is ready again after 5 to 10 s.

A node probes a broken filter. It may get no mail from a load balancer, and would otherwise never see the filter
recover.
"""

import logging
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from smtpraft.policy.filters.interface import ClientFacts
from smtpraft.policy.logins.bans import network_of

log = logging.getLogger(__name__)

RUN_MESSAGES: Final = 3
RUN_S: Final = 5.0  # a load balancer sends no mail to a node that is not ready, so only time can end a run
RUN_GAP_S: Final = 60.0  # a sender's retries of one message are further apart
STRANGERS_MAX: Final = 64


@dataclass(slots=True)
class _Run:
    count: int = 0
    last_at: float = 0.0
    reason: str = ""
    strangers: deque[str] = field(default_factory=lambda: deque(maxlen=STRANGERS_MAX))


class FilterHealth:
    """The probes' results and the runs of failures of one filter process. Filters are given by their names."""

    def __init__(self) -> None:
        self.probed: Mapping[str, str] = {}
        """The reason for each filter that failed the last probe."""
        self._runs: dict[str, _Run] = {}

    def record_probe(self, failures: Mapping[str, str]) -> None:
        """Take the result of a probe, and log what has changed."""
        for name in failures.keys() - self.probed.keys():
            log.warning("filter is down filter=%r reason=%r", name, failures[name])
        for name in self.probed.keys() - failures.keys():
            log.info("filter is up again filter=%r", name)
            self._runs.pop(name, None)
        self.probed = failures

    def record_failure(self, name: str, client: ClientFacts, reason: str, now: float) -> None:
        """Count a failed message. A stranger counts once in a run, or one could take the node out of service."""
        run = self._runs.get(name)
        if run is None or now - run.last_at > RUN_GAP_S:
            run = self._runs[name] = _Run()
        if client.is_stranger:
            network = client.address and network_of(client.address)
            if network in run.strangers:
                return
            run.strangers.append(network)
        run.count, run.last_at, run.reason = run.count + 1, now, reason

    def record_verdict(self, name: str) -> bool:
        """End the run of a filter that has judged a whole message. Return True if it had one."""
        return self._runs.pop(name, None) is not None

    def broken(self, now: float) -> dict[str, str]:
        """Return the reason for each filter that does not work."""
        failing = {
            name: f"the last {run.count} messages failed: {run.reason}"
            for name, run in self._runs.items()
            if run.count >= RUN_MESSAGES and now - run.last_at < RUN_S
        }
        return failing | dict(self.probed)
