"""What the SMTP side counts: plain integers on the hot path, read by whoever exports them."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import Final

from smtpraft.histogram import Histogram

ACK_SECONDS_BOUNDS: Final = tuple(0.0001 * 2**power for power in range(18))  # 0.1 ms to 13 s
MESSAGE_BYTES_BOUNDS: Final = tuple(float(1024 * 4**power) for power in range(9))  # 1 KiB to 64 MiB


@dataclass(slots=True)
class SmtpStatistics:
    """Since the start of the server, but for `connections`."""

    connections: int = 0
    """Open now."""
    connections_total: int = 0
    connections_by_listener: Counter[str] = field(default_factory=Counter)
    """The same, by the setting that the client came to."""
    connections_denied: Counter[str] = field(default_factory=Counter)
    """By reason: `total`, `client` (too many of one address), `draining`, `banned`."""
    messages_received: int = 0
    """Answered, or answerable, with 250: committed."""
    messages_in_lane: int = 0
    """Of these, the ones that took the lane for usual mail."""
    received_by_listener: Counter[str] = field(default_factory=Counter)
    """The same, by the setting that the client came to."""
    recipients_received: int = 0
    bytes_received: int = 0
    messages_rejected: Counter[tuple[str, int]] = field(default_factory=Counter)
    """By stage (`connect`, `command`, `auth`, `mail`, `rcpt`, `data`) and reply code."""
    outcomes_unknown: int = 0
    """Connections closed without a reply because nobody could tell whether the message was committed."""
    clients_gone: int = 0
    """Messages committed after their client had left: it will send them again."""
    timeouts: int = 0
    ack_seconds: Histogram = field(default_factory=lambda: Histogram(ACK_SECONDS_BOUNDS))
    """Final dot to reply, accepted messages."""
    message_bytes: Histogram = field(default_factory=lambda: Histogram(MESSAGE_BYTES_BOUNDS))
    messages_signed: int = 0
    signing_failures: int = 0
    """Messages that went unsigned because of an error."""
    tls_sessions: Counter[str] = field(default_factory=Counter)
    """Clients that have agreed on TLS with us, by version."""
    tls_failures: int = 0
    """Handshakes that came to nothing."""
    logins: int = 0
    """Sessions in which somebody has logged in. Those that failed are in `messages_rejected`."""
