"""What a session and its server need of each other."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Protocol

from smtpraft.cluster.network.turns import LoopBudget
from smtpraft.config import ListenerRole, SmtpSettings
from smtpraft.logins.conversation import Logins
from smtpraft.recipients.result import Recipients
from smtpraft.smtp.handler import MailHandler
from smtpraft.smtp.memory import MemoryBudget
from smtpraft.smtp.state import Client
from smtpraft.smtp.statistics import SmtpStatistics
from smtpraft.tls.server import ServerLayer


class AnySession(Protocol):
    """What the server needs of a session, whatever engine it is of."""

    loop: asyncio.AbstractEventLoop
    session: Client
    listener: str
    """Which of `smtp.listen` the client came to."""

    def drain(self) -> None:
        """Say 421 now if the session is idle, or as soon as the message under way is answered."""

    def abort(self) -> None:
        """Cut the connection. What was handed over goes on and is waited for."""

    def abandon(self) -> None:
        """Cut the connection and wait for nothing: the server closes."""

    def check_time(self, now: float, stressed: bool) -> None:
        """Act if the client has taken too long."""


class SessionHost(Protocol):
    """What a session needs of the server it belongs to."""

    settings: SmtpSettings
    statistics: SmtpStatistics
    memory: MemoryBudget
    turns: LoopBudget
    draining: bool
    handler: MailHandler
    hooks: dict[str, Any]
    greeting: bytes
    helo_reply: bytes
    takes_dsn: Callable[[], bool]
    """True if all nodes support delivery status notifications."""
    logins: Logins | None
    """Where people are known; None: nobody can log in."""
    recipients: Recipients | None
    """What knows the addresses of the domains served here; None: all of them are taken."""
    buffer: memoryview
    """What sessions of the fast engine receive commands into, one after the other."""

    def role_of(self, listener: str) -> ListenerRole:
        """Return what a listener is for; `listener` is that of a session."""

    def ehlo_reply(self, role: ListenerRole, *, is_secure: bool, takes_dsn: bool) -> bytes:
        """Return the answer to EHLO."""

    def tls_layer(self, session: AnySession) -> ServerLayer | None:
        """Return TLS for a session that has begun without; None: there is no certificate."""

    def admit(self, session: AnySession, peer: Any) -> Client | str:
        """Take the connection in, or return the reply that turns it away."""

    def forget(self, session: AnySession) -> None:
        """The session is over and its connection closed."""
