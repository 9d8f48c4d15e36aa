"""Who has a mailbox: asked of the LMTP servers that routes lead to, with an envelope and no message.

    MAIL FROM:<>  RCPT TO:<…>…  RSET     on one connection to each server, up to a hundred addresses at a time

An answer is yes, no, or that nobody can say now: the server is away, slow, or says nothing of the recipient.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import Final

from smtpraft.config import DeliverySettings
from smtpraft.delivery.addresses import canonical_domain
from smtpraft.delivery.attempt import RCPT, Answer, Concern, DestinationFailed, Verdict
from smtpraft.delivery.routes import Destination, RouteKind, Routes
from smtpraft.delivery.smtp.client import RECIPIENTS_PER_TRANSACTION, SmtpConnection
from smtpraft.delivery.smtp.servers import Servers
from smtpraft.delivery.smtp.session import Timeouts
from smtpraft.delivery.tls.client import TlsClient

log = logging.getLogger(__name__)

ANSWER_S: Final = 5.0  # a client waits for the reply to its RCPT
SILENT_S: Final = 2.0  # a server that did not answer is left alone for so long
WAITING_MAX: Final = 10_000
_NO_SUCH_USER: Final = (550, 551, 553)

Answered = Callable[[bool | None], None]


class Mailboxes:
    """The places where the domains served here have their mailboxes."""

    def __init__(self, settings: DeliverySettings, *, hostname: str, local_domains: Iterable[str] = ()) -> None:
        """Raises ConfigError: a route is wrong."""
        self._settings = settings
        self._hostname = canonical_domain(hostname)
        self._routes = Routes(
            settings.routes, default=Destination(RouteKind.MAILDIR, path="/"), local_domains=local_domains
        )
        self._servers: dict[Destination, _Server] = {}

    def keeper(self, domain: str) -> str:
        """Return what keeps the mail of a domain: `lmtp`, `maildir`, `smtp`, `discard`, or "" for no route."""
        destination = self._routes.find(f"@{domain}")
        return "" if destination is None else destination.transport.value

    def ask(self, address: str, answered: Answered) -> None:
        """Ask whether `address`, of a domain whose keeper is `lmtp`, has a mailbox; None: nobody can say now.

        `answered` is called once, on the loop, perhaps before this returns.
        """
        destination = self._routes.find(address)
        assert destination is not None, address
        assert destination.transport is RouteKind.LMTP, address
        server = self._servers.get(destination)
        if server is None:
            server = self._servers[destination] = _Server(destination, self._hostname, self._settings)
        server.ask(address, answered)

    async def close(self) -> None:
        """Ask no more; who waits hears that nobody can say."""
        await asyncio.gather(*(server.close() for server in self._servers.values()))


class _Server:
    """One LMTP server, and who waits for its answers."""

    def __init__(self, destination: Destination, hostname: str, settings: DeliverySettings) -> None:
        self._destination = destination
        self._hostname = hostname
        self._idle_s = settings.idle_timeout_s
        self._timeouts = Timeouts(settings.connect_timeout_s, settings.command_timeout_s)
        self._servers = Servers(destination)
        self._tls = TlsClient(offered=False)  # LMTP has none
        self._waiting: dict[str, list[Answered]] = {}
        self._task: asyncio.Task[None] | None = None
        self._connection: SmtpConnection | None = None
        self._is_silent = False
        self._silent_until = 0.0
        self._loop = asyncio.get_running_loop()

    def ask(self, address: str, answered: Answered) -> None:
        others = self._waiting.get(address)
        if others is not None:
            others.append(answered)
        elif self._loop.time() < self._silent_until or len(self._waiting) >= WAITING_MAX:
            answered(None)
        else:
            self._waiting[address] = [answered]
            if self._task is None:
                self._task = self._loop.create_task(self._run(), name=f"mailboxes {self._destination}")

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
        self._tell(list(self._waiting), None)
        self._leave()

    async def _run(self) -> None:
        """Ask until nobody waits."""
        try:
            while self._waiting:
                addresses = list(islice(self._waiting, RECIPIENTS_PER_TRANSACTION))
                try:
                    async with asyncio.timeout(ANSWER_S):
                        answers = await self._verified(addresses)
                except (DestinationFailed, TimeoutError) as error:
                    self._fell_silent("timed out" if isinstance(error, TimeoutError) else error.answer.text)
                    continue
                except Exception:
                    log.exception("mailboxes not asked server=%s", self._destination)
                    self._fell_silent("internal error")
                    continue
                self._is_silent = False
                for address, answer in zip(addresses, answers, strict=True):
                    if answer.verdict is not Verdict.NOT_NOW:  # else it is asked in the next round
                        self._tell([address], meaning(answer))
        finally:
            self._task = None
        if self._connection is not None:
            self._loop.call_later(self._idle_s, self._leave_if_idle, self._connection, self._connection.messages)

    async def _verified(self, addresses: Sequence[str]) -> list[Answer]:
        """Return the server's answers; from a new connection if the one that was kept is over."""
        while True:
            connection = self._connection
            was_used = connection is not None and connection.usable
            if connection is None or not was_used:
                self._leave()
                connection = self._connection = await self._servers.connect(
                    hostname=self._hostname, timeouts=self._timeouts, tls=self._tls
                )
            answers = await connection.verify(addresses)
            if connection.usable or not was_used:
                return answers

    def _fell_silent(self, reason: str) -> None:
        if not self._is_silent:
            log.warning("mailboxes cannot be asked for server=%s reason=%r", self._destination, reason)
        self._is_silent = True
        self._silent_until = self._loop.time() + SILENT_S
        if self._connection is not None:
            self._connection.abort()
            self._connection = None
        self._tell(list(self._waiting), None)

    def _tell(self, addresses: Sequence[str], known: bool | None) -> None:
        for address in addresses:
            for answered in self._waiting.pop(address, ()):
                try:
                    answered(known)
                except Exception:
                    log.exception("an answer was not taken address=%r", address)

    def _leave_if_idle(self, connection: SmtpConnection, messages: int) -> None:
        if self._task is None and self._connection is connection and connection.messages == messages:
            self._leave()

    def _leave(self) -> None:
        if self._connection is not None:
            self._connection.quit()
            self._connection = None


def meaning(answer: Answer) -> bool | None:
    """Return whether the answer to a RCPT says that there is such a mailbox.

    2yz, X.2.Z                     yes: a mailbox that is full or disabled is one
    550, 551, 553 with X.1.Z,      no
    or without enhanced code; an
    address it cannot be told
    other 5yz                      yes: it is about something else, and the server's to say when there is a message
    other 4yz, no answer           nobody can say
    """
    if answer.verdict is Verdict.DELIVERED or answer.status[2:3] == "2":
        return True
    if answer.verdict is not Verdict.FAILED or answer.concern is Concern.SESSION:
        return None
    if not answer.code:
        return False
    said = answer.status[2:] == "0.0" or answer.status[2:3] == "1"
    return not (answer.command == RCPT and answer.code in _NO_SUCH_USER and said)
