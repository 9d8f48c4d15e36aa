"""The protocol numbers, limits and error type that both implementations of the load generator share."""

from __future__ import annotations

from typing import Final

from smtpraft.errors import SmtpRaftError

SMTP: Final = 0
"""SMTP without PIPELINING, like `smtp-source`. Commands: EHLO, MAIL, RCPT, DATA, content with final dot, QUIT."""
FRAMED: Final = 1
"""The protocol of `lognode`. Commands: an empty preamble, and the message `length u32 | key 16 bytes | value`."""
GRPC: Final = 2
"""gRPC over HTTP/2, for etcd. Commands: the connection preface, and the HEADERS and DATA frames of one request."""

KEY_DIGITS: Final = 16
KEYS: Final = 16
"""Each session cycles through this many keys of its own, so that the stored state stays small."""
PORTS_MAX: Final = 64
SESSIONS_MAX: Final = 10_000
MESSAGES_MAX: Final = 100_000_000


class LoadFailed(SmtpRaftError):
    """A reply was wrong or missing, or a session broke, so the measurement is invalid."""
