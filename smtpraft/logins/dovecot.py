"""Authenticates users through Dovecot, and thus through any of its backends: LDAP, SQL, PAM."""

from __future__ import annotations

import asyncio
import base64
import binascii
import logging
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from smtpraft.config import Address
from smtpraft.logins.conversation import Conversation, LoginResult, Step
from smtpraft.logins.dovecot_link import CONT, FAIL, DovecotConnection, DovecotUnavailable, escaped, open_link
from smtpraft.logins.failed_logins import FailedLogins
from smtpraft.logins.sasl import BANNED, Ask, SaslConversation, refused
from smtpraft.logins.users import NAME_BYTES_MAX
from smtpraft.mail.mailbox import canonical_address, complete

log = logging.getLogger(__name__)

OFFERED: Final = ("PLAIN", "LOGIN", "SCRAM-SHA-256")
RETRY_S: Final = 1.0
CONNECT_S: Final = 10.0
RENEW_S: Final = 60.0  # after a restart, Dovecot serves old connections with its old settings indefinitely
WAIT_CONNECTED_S: Final = 5.0  # how long a login waits for a restarting Dovecot
NO_LOGIN: Final = ("nologin", "proxy", "proxy_maybe")
"""An `OK` with one of these fields is not a login: the account is suspended, or another server checks the password."""


class DovecotLogins:
    """Implements `conversation.Logins` by relaying each exchange to Dovecot. Call `start` on the loop."""

    def __init__(self, place: Address | str, failed_logins: FailedLogins, *, home: Callable[[], str]) -> None:
        """`place` is an address or a Unix socket's path. `home` returns the domain for user names that lack one."""
        self._place = place
        self._failed_logins = failed_logins
        self._home = home
        self._mechanisms: tuple[str, ...] = OFFERED[:1]  # Dovecot's default, until it announces its own
        self._link: DovecotConnection | None = None
        self._linked = asyncio.Event()
        self._connecting: asyncio.Task[None] | None = None
        self._tasks: set[asyncio.Task[Any]] = set()

    @property
    def mechanisms(self) -> tuple[str, ...]:
        """The mechanisms that Dovecot announced last. They stay on offer while it is down, so that clients retry."""
        return self._mechanisms

    def start(self) -> None:
        """Start the task that connects to Dovecot, and reconnects whenever the connection ends."""
        self._connecting = asyncio.get_running_loop().create_task(self._keep_connected(), name="dovecot")

    async def close(self) -> None:
        """Cancel the exchanges in progress and close the connection."""
        tasks = [*self._tasks, *([self._connecting] if self._connecting is not None else [])]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def converse(self, mechanism: str, client: str) -> Conversation:
        """Start an authentication exchange; see `conversation.Logins`."""
        return SaslConversation(
            partial(self._converse, mechanism, client), self._tasks, partial(self._failed_logins.failed, client)
        )

    def is_valid(self, user: str, credential: bytes, found: Callable[[bool | None], None]) -> None:
        """Report every earlier login as valid: Dovecot does not announce changes, and we keep no password to retry."""
        found(True)

    async def _converse(self, mechanism: str, client: str, response: bytes | None, ask: Ask) -> Step:
        if self._failed_logins.refuses(client):
            return refused(client, "", BANNED)
        link = await self._connection()
        first = [] if response is None else [f"resp={_encoded(response)}"]  # must be the last field
        about = "service=smtp", "secured", "no-penalty", f"rip={escaped(client)}"  # we do the banning
        guess = _encoded(response or b"")  # all that the client sends; with SCRAM it never repeats
        with link.login() as id:
            reply = await link.ask(id, "AUTH", mechanism, *about, *first)
            while reply.verb == CONT:
                answer = await ask(_decoded(reply.fields[0] if reply.fields else ""))
                if self._failed_logins.refuses(client):
                    return refused(client, "", BANNED)
                guess += " " + _encoded(answer)
                reply = await link.ask(id, CONT, _encoded(answer))
        if reply.verb == FAIL:
            if reply.value("temp") is not None or reply.value("code") == "temp_fail":
                raise DovecotUnavailable("Dovecot reports a temporary failure: see its log")
            self._failed_logins.failed(client, guess.encode())
            return refused(client, reply.value("user") or "", "refused by Dovecot: see its log")
        user = reply.value("user") or ""
        for field in NO_LOGIN:
            if reply.value(field) is not None:
                self._failed_logins.failed(client, guess.encode())
                return refused(client, user, f"Dovecot answers with the field {field}")
        if not user:
            raise DovecotUnavailable("Dovecot's reply lacks the user name")
        if len(user.encode()) > NAME_BYTES_MAX:
            self._failed_logins.failed(client)
            return refused(client, user, "the name is too long")
        return Step(LoginResult.WELCOME, user=canonical_address(complete(user, self._home())))

    async def _connection(self) -> DovecotConnection:
        try:
            async with asyncio.timeout(WAIT_CONNECTED_S):
                await self._linked.wait()
        except TimeoutError:
            raise DovecotUnavailable(f"no connection to Dovecot at {self._place}") from None
        assert self._link is not None, "set before the event"
        return self._link

    async def _keep_connected(self) -> None:
        logged = ""
        while True:
            try:
                async with asyncio.timeout(CONNECT_S):
                    link = await open_link(self._place)
            except (DovecotUnavailable, OSError) as error:  # includes TimeoutError
                ended: str | None = str(error) or type(error).__name__
            else:
                ended = await self._use(link, log_it=bool(logged) or self._link is None)
                logged = ""
            if ended is not None:
                self._linked.clear()
                if ended != logged:
                    log.warning("dovecot away: nobody can log in place=%s reason=%r", self._place, ended)
                logged = ended
                await asyncio.sleep(RETRY_S)

    async def _use(self, link: DovecotConnection, *, log_it: bool) -> str | None:
        """Send new logins to `link`. Return why the connection ended, or None when it is due for renewal."""
        if self._link is not None:
            self._link.retire()
        self._link = link
        self._mechanisms = tuple(name for name in OFFERED if name in link.mechanisms)
        if log_it:
            log.info("dovecot connected place=%s mechanisms=%s", self._place, ",".join(self._mechanisms) or "none")
        self._linked.set()
        serving = asyncio.get_running_loop().create_task(link.serve(), name="dovecot-link")
        self._tasks.add(serving)
        serving.add_done_callback(self._tasks.discard)
        await asyncio.wait({serving}, timeout=RENEW_S)
        return serving.result() if serving.done() else None


def _encoded(response: bytes) -> str:
    return base64.b64encode(response).decode()


def _decoded(text: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except (binascii.Error, ValueError):
        raise DovecotUnavailable("Dovecot's challenge is not valid base64") from None
