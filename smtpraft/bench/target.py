"""The interface of a system under test: its SMTP ports and the CPU time that it has used."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol

from smtpraft.errors import SmtpRaftError


class BenchFailed(SmtpRaftError):
    """The system under test misbehaved, so the measurement is invalid."""


class Target(Protocol):
    """A mail system under test: the nodes that receive the load, and the recipient that selects the route."""

    @property
    def name(self) -> str: ...

    @property
    def recipient(self) -> str: ...

    def ports(self) -> Sequence[int]:
        """Return the SMTP ports to spread the sessions over. Called before every run, since the leader can change."""
        ...

    def cpu_s(self) -> Mapping[str, float]:
        """Return the CPU seconds since the start, by node or by process name."""
        ...

    def wait_delivered(self) -> None:
        """Wait until no mail is left to deliver."""
        ...
