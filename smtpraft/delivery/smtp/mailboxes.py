"""Verifies recipients by asking the LMTP server of their route, with an envelope but no message.

MAIL FROM:<>  RCPT TO:<…>…  RSET     on one connection per server, up to a hundred addresses at a time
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
from smtpraft.mail.mailboxstate import MailboxState

log = logging.getLogger(__name__)

ANSWER_S: Final = 5.0  # kept short, because a client waits for the reply to its RCPT
SILENT_S: Final = 2.0  # how long a server that did not answer is not asked again
WAITING_MAX: Final = 10_000
_NO_SUCH_USER: Final = (550, 551, 553)
_REFUSED_MAILBOXES: Final = {"5.2.1": MailboxState.DISABLED, "5.2.2": MailboxState.FULL}  # RFC 3463 §3.3

Answered = Callable[[MailboxState], None]


class Mailboxes:
    """Checks whether addresses of local domains have a mailbox."""

    def __init__(self, settings: DeliverySettings, *, hostname: str, local_domains: Iterable[str] = ()) -> None:
        """Raises ConfigError if a route is invalid."""
        self._settings = settings
        self._hostname = canonical_domain(hostname)
        self._routes = Routes(
            settings.routes, default=Destination(RouteKind.MAILDIR, path="/"), local_domains=local_domains
        )
        self._servers: dict[Destination, _Server] = {}

    def route_kind(self, domain: str) -> str:
        """Return the kind of a domain's route: `lmtp`, `maildir`, `smtp`, `discard`, or "" if it has no route.

        An SMTP route for `*` is a `relay`: its server is not known to be responsible for this domain.
        """
        destination = self._routes.find(f"@{domain}")
        if destination is None:
            return ""
        if destination.transport is RouteKind.SMTP and self._routes.is_default(destination):
            return "relay"
        return destination.transport.value

    def ask(self, address: str, answered: Answered) -> None:
        """Ask whether `address`, whose domain is routed by LMTP, has a mailbox.

        `answered` is called once with the result, on the loop, possibly before this returns.
        """
        destination = self._routes.find(address)
        assert destination is not None, address
        assert destination.transport is RouteKind.LMTP, address
        server = self._servers.get(destination)
        if server is None:
            server = self._servers[destination] = _Server(destination, self._hostname, self._settings)
        server.ask(address, answered)

    async def close(self) -> None:
        """Close the connections, and answer all pending lookups with `UNKNOWN`."""
        await asyncio.gather(*(server.close() for server in self._servers.values()))


class _Server:
    """One LMTP server and its pending lookups."""

    def __init__(self, destination: Destination, hostname: str, settings: DeliverySettings) -> None:
        self._destination = destination
        self._hostname = hostname
        self._idle_s = settings.idle_timeout_s
        self._timeouts = Timeouts(settings.connect_timeout_s, settings.command_timeout_s)
        self._servers = Servers(destination)
        self._tls = TlsClient(offered=False)  # LMTP does not use TLS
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
            answered(MailboxState.UNKNOWN)
        else:
            self._waiting[address] = [answered]
            if self._task is None:
                self._task = self._loop.create_task(self._run(), name=f"mailboxes {self._destination}")

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
        self._answer(list(self._waiting), MailboxState.UNKNOWN)
        self._leave()

    async def _run(self) -> None:
        """Verify the pending addresses in batches until none are left."""
        try:
            while self._waiting:
                addresses = list(islice(self._waiting, RECIPIENTS_PER_TRANSACTION))
                try:
                    async with asyncio.timeout(ANSWER_S):
                        answers = await self._verified(addresses)
                except (DestinationFailed, TimeoutError) as error:
                    self._mark_unavailable("timed out" if isinstance(error, TimeoutError) else error.answer.text)
                    continue
                except Exception:
                    log.exception("mailboxes not asked server=%s", self._destination)
                    self._mark_unavailable("internal error")
                    continue
                self._is_silent = False
                for address, answer in zip(addresses, answers, strict=True):
                    if answer.verdict is not Verdict.NOT_NOW:  # else it is asked in the next round
                        self._answer([address], meaning(answer))
        finally:
            self._task = None
        if self._connection is not None:
            self._loop.call_later(self._idle_s, self._leave_if_idle, self._connection, self._connection.messages)

    async def _verified(self, addresses: Sequence[str]) -> list[Answer]:
        """Return the server's answers for `addresses`. Reconnect if the cached connection is broken."""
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

    def _mark_unavailable(self, reason: str) -> None:
        if not self._is_silent:
            log.warning("mailboxes cannot be asked for server=%s reason=%r", self._destination, reason)
        self._is_silent = True
        self._silent_until = self._loop.time() + SILENT_S
        if self._connection is not None:
            self._connection.abort()
            self._connection = None
        self._answer(list(self._waiting), MailboxState.UNKNOWN)

    def _answer(self, addresses: Sequence[str], state: MailboxState) -> None:
        for address in addresses:
            for answered in self._waiting.pop(address, ()):
                try:
                    answered(state)
                except Exception:
                    log.exception("an answer was not taken address=%r", address)

    def _leave_if_idle(self, connection: SmtpConnection, messages: int) -> None:
        if self._task is None and self._connection is connection and connection.messages == messages:
            self._leave()

    def _leave(self) -> None:
        if self._connection is not None:
            self._connection.quit()
            self._connection = None


def meaning(answer: Answer) -> MailboxState:
    """Return what the answer to a RCPT says about the mailbox.

    5.2.1, 5.2.2                                 DISABLED, FULL
    2yz, other X.2.Z                             EXISTS: mail for a mailbox that is full for now waits in the queue
    550, 551, 553 with X.1.Z or no such code     MISSING
    an address that cannot be sent               MISSING
    other 5yz                                    EXISTS: the reply is about something else; delivery will show it
    other 4yz, no answer                         UNKNOWN
    """
    if answer.verdict is Verdict.FAILED and answer.command == RCPT and answer.status in _REFUSED_MAILBOXES:
        return _REFUSED_MAILBOXES[answer.status]
    if answer.verdict is Verdict.DELIVERED or answer.status[2:3] == "2":
        return MailboxState.EXISTS
    if answer.verdict is not Verdict.FAILED or answer.concern is Concern.SESSION:
        return MailboxState.UNKNOWN
    if not answer.code:
        return MailboxState.MISSING
    is_about_address = answer.status[2:] == "0.0" or answer.status[2:3] == "1"
    if answer.command == RCPT and answer.code in _NO_SUCH_USER and is_about_address:
        return MailboxState.MISSING
    return MailboxState.EXISTS
