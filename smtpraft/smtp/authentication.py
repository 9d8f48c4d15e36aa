"""AUTH (RFC 4954): what a client must say to send mail to anybody, for both engines of the session.

It is offered inside TLS only, and only where people send their mail. Who knows them is asked (`logins.conversation`).
"""

# ruff: noqa: N802 -- the names of the command methods are aiosmtpd's

from __future__ import annotations

import binascii
import logging
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from smtpraft.logins.conversation import Conversation, LoginResult, Step
from smtpraft.smtp.command import CommandRefused
from smtpraft.smtp.host import SessionHost
from smtpraft.smtp.scan import CommandLines
from smtpraft.smtp.state import Client
from smtpraft.smtp.statistics import SmtpStatistics

log = logging.getLogger(__name__)

LINE_BYTES_MAX: Final = 12_288  # RFC 4954 §4
WRONG_MAX: Final = 5  # logins that fail in one session


class Authentication:
    """A part of a session class, as `SessionRules` is, which it belongs to."""

    session: Client
    envelope: Any
    hostname: str
    _host: SessionHost
    _statistics: SmtpStatistics
    _lines: CommandLines
    _reply: Callable[[str], None]
    _refuse: Callable[..., None]
    _error: Callable[[str], None]
    _ask: Callable[..., Any]
    _hears: Callable[[Any, bytes | None], Any] | None
    _conversation: Conversation | None
    _wrong_logins = 0

    def smtp_AUTH(self, argument: str) -> Any:
        session = self.session
        logins = self._host.logins
        if logins is None or not session.needs_login:
            raise CommandRefused("502 5.5.1 Error: AUTH not available")
        if not session.tls:
            raise CommandRefused("538 5.7.11 Error: encryption required: say STARTTLS first")
        if not session.host_name:
            raise CommandRefused("503 5.5.1 Error: send EHLO first")
        if session.user:
            raise CommandRefused("503 5.5.1 Error: already authenticated")
        if self.envelope.mail_from is not None:
            raise CommandRefused("503 5.5.1 Error: no AUTH within a message")
        mechanism, *initial = argument.split() or [""]
        if not mechanism or len(initial) > 1:
            raise CommandRefused("501 5.5.4 Syntax: AUTH mechanism [initial response]")
        offered = logins.mechanisms
        if not offered:
            self._refuse("auth", "454 4.7.0 Error: nobody can log in now, try again later")
            return None
        if mechanism.upper() not in offered:
            raise CommandRefused("504 5.5.4 Error: this mechanism is not offered")
        response = None
        if initial:
            response = b"" if initial[0] == "=" else _decoded(initial[0].encode())
        self._conversation = logins.converse(mechanism.upper(), session.client_host.removeprefix("IPv6:"))
        return self._tell_login(response)

    def check_login(self, checked: Callable[[str], None]) -> None:
        """Call `checked` with "" if the client's login is still valid, else with a 421, which ends the session."""
        logins = self._host.logins
        assert logins is not None, "the client has logged in"

        def answered(is_valid: bool | None) -> None:
            if is_valid is None:
                checked(f"421 4.3.2 {self.hostname} Service shutting down")
            else:
                checked("" if is_valid else f"421 4.7.0 {self.hostname} Error: the login was revoked, log in again")

        logins.is_valid(self.session.user, self.session.credential, answered)

    def _with_mechanisms(self, ehlo_reply: bytes) -> bytes:
        """Return the reply to EHLO with the ways to log in, if this client could do so now."""
        logins = self._host.logins
        if logins is None or not self.session.tls or self.session.user or not logins.mechanisms:
            return ehlo_reply
        offered = " ".join(logins.mechanisms).encode()
        return ehlo_reply.replace(b"\r\n250 HELP", b"\r\n250-AUTH " + offered + b"\r\n250 HELP")

    def _tell_login(self, response: bytes | None) -> Any:
        assert self._conversation is not None
        return self._ask(partial(self._conversation.hear, response), self._login_went_on, b"AUTH")

    def _login_went_on(self, step: Step) -> None:
        """Tell the client where it stands."""
        if step.outcome is LoginResult.CHALLENGE:
            self._reply("334 " + binascii.b2a_base64(step.challenge, newline=False).decode())
            self._hears = Authentication._take_response
            return
        self._conversation = None
        session = self.session
        match step.outcome:
            case LoginResult.WELCOME:
                self._statistics.logins += 1
                session.user = step.user
                session.credential = step.credential
                session.authenticated = True
                session.rights = self._host.handler.rights_of_users
                log.info("logged in client=%s user=%r helo=%r", session.client_host, step.user, session.host_name)
                self._reply("235 2.7.0 Authentication successful")
            case LoginResult.MALFORMED:
                raise CommandRefused("501 5.5.2 Error: that is no answer of this mechanism")
            case LoginResult.UNAVAILABLE:
                self._refuse("auth", "454 4.7.0 Error: temporary authentication failure, try again later")
            case _:
                self._wrong_logins += 1
                self._refuse("auth", "535 5.7.8 Error: authentication credentials invalid")
                if self._wrong_logins >= WRONG_MAX:
                    self._refuse("auth", f"421 4.7.0 {self.hostname} Error: too many failed logins")

    def _take_response(self, line: bytes | None) -> Any:
        """Take what the client answers to a challenge; None: a line that cannot be an answer."""
        assert self._conversation is not None
        try:
            if line is None:
                raise CommandRefused("501 5.5.2 Error: bare CR or LF in an answer")
            if line.strip() == b"*":
                raise CommandRefused("501 5.7.0 Authentication cancelled")
            response = _decoded(line.strip())
        except CommandRefused:
            self._conversation.end()
            self._conversation = None
            raise
        return self._tell_login(response)

    def _next_line(self) -> tuple[bytes | None] | None:
        """Return the next line that was received, which is no command; None: it is not complete.

        Raises:
            SessionOver: it is longer than any answer.
        """
        data = self._lines.take_rest()
        end = data.find(b"\n")
        if max(end, len(data) if end < 0 else 0) > LINE_BYTES_MAX:
            self._refuse("auth", "500 5.5.6 Error: line too long", last=True)
        if end < 0:
            self._lines.feed(data)
            return None
        self._lines.feed(data[end + 1 :])
        line = data[:end]
        if line[-1:] != b"\r" or b"\r" in line[:-1] or b"\0" in line:
            return (None,)
        return (line[:-1],)


def _decoded(text: bytes) -> bytes:
    """Return what a client has written in base64.

    Raises:
        CommandRefused: it has not.
    """
    try:
        return binascii.a2b_base64(text, strict_mode=True)
    except binascii.Error:
        raise CommandRefused("501 5.5.2 Error: an answer must be in base64") from None
