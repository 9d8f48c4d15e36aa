"""Who talks in an SMTP session, about what, and how long each may take: what both engines and the handler share."""

from __future__ import annotations

import asyncio
from typing import Final

from aiosmtpd.smtp import Envelope, Session

from smtpraft.smtp.chunks import Chunks
from smtpraft.smtp.policy import IpAddress, Rights, address_literal

STRESS_TIMEOUT_S: Final = 10.0  # Postfix: smtpd_timeout under stress; for clients that are silent while slots run out
DATA_GRACE_S: Final = 600.0
DATA_BYTES_PER_S_MIN: Final = 100  # over a whole DATA, once the grace is over; Postfix has 500 under stress
MEMORY_WAIT_S: Final = 60.0  # before 354, for which a client waits two minutes (RFC 5321 §4.5.3.2.4)
CONTENT_WAIT_S: Final = 150.0  # in a message, of which a client waits three minutes to send a block (§4.5.3.2.5)
QUESTION_S: Final = 120.0  # for what a command must find out; every lookup has a shorter timeout of its own
COMMIT_BYTES_PER_S: Final = 1024 * 1024  # a large message has so much longer to reach the disks of a majority
LINGER_S: Final = 2.0
CLOSE_S: Final = 10.0  # for a client that does not take what we have written


class SessionOver(Exception):
    """Raised in a session to end it: with this last reply, or, if empty, without a word."""

    def __init__(self, reply: str = "", *, reason: str = "") -> None:
        super().__init__(reply, reason)
        self.reply = reply
        self.reason = reason


class Client(Session):
    """aiosmtpd's Session, with what policy knows about the client."""

    def __init__(self, loop: asyncio.AbstractEventLoop, address: IpAddress | None, rights: Rights) -> None:
        super().__init__(loop)
        self.client_host = address_literal(address)
        """`192.0.2.1` or `IPv6:2001:db8::1`."""
        self.rights = rights
        self.tls = ""
        """Version and cipher, `TLSv1.3 TLS_AES_256_GCM_SHA384`; empty: no TLS."""
        self.needs_login = False
        """True if the client came to a submission port. Then it must log in first, wherever it comes from."""
        self.user = ""
        """Who has logged in, as a full address; empty: nobody."""
        self.credential = b""
        """Identifies the password that was used (`Step.credential`)."""


class Transaction(Envelope):
    """aiosmtpd's Envelope. `mail_from` is None before MAIL and "" for the null reverse-path."""

    def __init__(self) -> None:
        super().__init__()
        self.size_declared_bytes = 0
        self.returned = self.envelope_id = ""
        self.dsn: dict[str, tuple[str, str]] = {}
        """NOTIFY and ORCPT of those recipients for whom they were given, by address."""
        self.body_8bitmime = False
        self.originals: dict[str, str] = {}
        """What the client called a recipient whose address is another one: an alias."""
        self.sender_outside = ""
        """Who the sender is for recipients outside the domains served here; "": the sender of MAIL."""
        self.recipients_seen: set[tuple[str, str]] = set()
        self.recipients_refused = False
        self.content_blocks: list[bytes] = []
        """Set before the DATA hook is called; the hook may empty it."""
        self.chunks: Chunks | None = None
        """What came of the message by BDAT."""
        self.content_ascii = True
        self.in_lane = False
        """True if the front has read all of the message, and left only its signing or its way to the node to Python."""
        self.handed_over = False
        """True if the message may be committed. Then nothing may be said but what the cluster says."""
        self.size_bytes = 0
