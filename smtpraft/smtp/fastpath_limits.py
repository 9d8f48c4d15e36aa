"""The permission that Python gives the compiled fast path to receive a client's mail.

The fast path has no policy of its own. It answers a client only within its `FastPathLimits`, and passes everything
outside them to the Python session, which alone refuses.

Only verdicts that follow from the settings are stored. For those that follow from accounts, aliases or mailboxes, the
limits hold a function, which the fast path calls each time. In a worker it answers from `workers.lookup_cache`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from smtpraft.smtp.state import Client

DOMAINS_CACHED_MAX: Final = 1024

DomainVerdict = bool | Callable[[str], bool]
"""True if the session accepts all plain addresses of a domain unchanged, False if it must see each RCPT itself, or
a function that answers this for one address. A plain address is ASCII and has no quotes."""


@dataclass(slots=True)
class FastPathLimits:
    """The limits within which the session would accept a message. Shared by clients with equal rights and checks."""

    size_bytes_max: int
    recipients_max: int
    may_complete: bool
    """True if a message that lacks a field of `Completion` needs the verdict of `MailHandler.completion_for`."""
    covers_routes: bool
    """True if the verdict on a domain also holds for local parts with `%` or `!`, which may name a route."""
    check_domain: Callable[[str], DomainVerdict]
    may_commit: bool = True
    """True if the fast path may propose a message itself. Otherwise it only reads it, and Python submits it."""
    may_have_key: bool = True
    """True if the fast path may also propose a message that has an `Idempotency-Key:`."""
    received_max: int = 2**31 - 1
    """The most `Received:` lines that a message may have."""
    sender_checks: list[Callable[[Client, str], bool]] = field(default_factory=list)
    """Called at MAIL with the reverse-path. Unless all return True, the session answers the command."""
    recipient_checks: list[Callable[[Client, str], bool]] = field(default_factory=list)
    """Called at RCPT with an address whose domain has passed. Unless all return True, the session answers."""
    message_checks: list[Callable[[Client, list[bytes]], bool]] = field(default_factory=list)
    """Called at the final dot with a block that includes the header section. Unless all return True, the session
    checks and submits the message."""
    domains: dict[bytes, DomainVerdict] = field(default_factory=dict)
    """The cached results of `check_domain`."""

    def verdict_on(self, domain: bytes) -> DomainVerdict:
        """Compute the verdict on a domain that is not in `domains`, and cache it there."""
        if len(self.domains) >= DOMAINS_CACHED_MAX:
            self.domains.clear()
        verdict = self.domains[domain] = self.check_domain(domain.decode("ascii"))
        return verdict
