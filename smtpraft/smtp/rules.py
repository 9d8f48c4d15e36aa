"""What both engines of the SMTP session have in common: limits, refusals, and the commands that wait for nothing.

An engine is a session class on this and on its own connection: `fast` with plain methods and callbacks, `session` with
aiosmtpd's coroutines and hooks. What RFC 5321 says of a command is here whenever it can be said without waiting.
"""

# ruff: noqa: N802 -- the names of the command methods are aiosmtpd's

from __future__ import annotations

import logging
import ssl
from collections.abc import Callable
from typing import Any, Final, cast

from smtpraft.config import SmtpSettings
from smtpraft.smtp.authentication import Authentication
from smtpraft.smtp.chunks import Chunks
from smtpraft.smtp.command import COMMAND_BYTES_MAX, NO_DSN, CommandRefused, MailArguments, parse_bdat, parse_mail
from smtpraft.smtp.host import AnySession, SessionHost
from smtpraft.smtp.scan import ContentReader
from smtpraft.smtp.scan.faults import LineFault
from smtpraft.smtp.state import Client, SessionOver, Transaction
from smtpraft.smtp.statistics import SmtpStatistics
from smtpraft.tls.server import ServerLayer

log = logging.getLogger(__name__)

ERRORS_MAX: Final = 20  # Postfix: smtpd_hard_error_limit
JUNK_COMMANDS_MAX: Final = 100  # Postfix: smtpd_junk_command_limit; NOOP, RSET, EHLO, refused MAIL, without any mail
RECIPIENTS_REFUSED_MAX: Final = 1000  # Postfix: smtpd_recipient_overshoot_limit
OVERDUE_COMMIT_S: Final = 30.0  # past the commit deadline, which whoever commits should have kept
RESERVE_BYTES: Final = 64 * 1024  # what SIZE declares is a claim: memory is taken for what has come, and for so much

BARE_OCTET: Final = "554 5.5.2 Error: bare CR, LF or NUL in the message"

WEB_VERBS: Final = frozenset((b"GET", b"POST", b"PUT", b"HEAD", b"OPTIONS", b"CONNECT", b"HOST:", b"USER-AGENT:"))
LONG_COMMANDS: Final = frozenset((b"MAIL", b"RCPT", b"AUTH"))

_SENDER_REFUSALS: Final = {
    True: "",
    False: "553 5.7.1 Error: this sender address belongs to somebody else",
    None: "451 4.3.0 Error: the sender address cannot be looked up, try again later",
}
"""By the answer of `Recipients.may_send_as`."""


class SessionRules(Authentication):
    """A part of a session class, before its connection."""

    session: Client
    envelope: Any
    hostname: str
    listener: str
    """Which of `smtp.listen` the client came to."""

    _host: SessionHost
    _settings: SmtpSettings
    _statistics: SmtpStatistics
    _replies: list[bytes]
    _content: ContentReader | Chunks | None
    _lost: bool
    _reply: Callable[[str], None]
    _release: Callable[[], None]
    _methods: dict[bytes, Callable[..., Any]]
    _errors = 0
    _blank_lines = 0
    _junk_commands = 0
    _recipients_refused = 0

    def _method(self, verb: bytes, argument: str | None, line_bytes: int) -> Callable[..., Any] | None:
        """Return what carries out a command; None if it was answered with an error."""
        method = self._methods.get(verb)
        if method is None:
            if verb in WEB_VERBS:  # a web client made to talk to us; what follows is not meant as mail
                self._refuse("command", "554 5.5.1 Error: this is an SMTP server", last=True)
            if verb == b"PROXY":
                self._unlisted_balancer()
            self._blank_lines += not line_bytes
            self._error("500 5.5.2 Error: command not recognized")
        elif line_bytes > COMMAND_BYTES_MAX and verb not in LONG_COMMANDS:
            self._error(f"500 5.5.2 Error: {LineFault.TOO_LONG.value}")
        elif argument is None:
            self._error("501 5.5.2 Error: the argument is not UTF-8")
        else:
            return method
        return None

    def _no_command(self, fault: LineFault) -> None:
        """Answer a line that is no command."""
        if fault is LineFault.BARE and self._blank_lines == self._errors == 2 and not self.session.host_name:
            self._unlisted_balancer()  # version 2 of the header begins with two empty lines and one with a NUL
        self._error(f"500 5.5.2 Error: {fault.value}")

    def _unlisted_balancer(self) -> None:
        """End a session that begins with a PROXY header: its client would have the rights of the balancer.

        The reply reaches that client. It is to come again, for the mistake is in our configuration.
        """
        log.warning(
            "connection refused client=%s reason='it sends a PROXY header': is it missing in smtp.proxy_protocol?",
            self.session.client_host,
        )
        self._replies.clear()
        self._refuse("command", f"421 4.3.2 {self.hostname} Service not available")

    def _failed(self, verb: bytes, error: Exception) -> None:
        """A command raised what it should not have.

        Raises:
            SessionOver: nothing can be said.
            Exception: the same again, where what follows cannot be told from commands.
        """
        log.error("command failed verb=%r client=%s", verb, self.session.client_host, exc_info=error)
        if self.envelope.handed_over:
            raise SessionOver(reason="failed after the hand-over")
        if self._content is not None:
            raise error
        self._refuse("command", "451 4.3.0 Error: internal error, try again later")

    def _refuse(self, stage: str, reply: str, *, last: bool = False, sender: str = "", recipient: str = "") -> None:
        """Answer with a refusal: counted, and logged with its reason, and with the address that was refused.

        Raises:
            SessionOver: it was the last reply, as 421 always is.
        """
        self._statistics.messages_rejected[stage, int(reply[:3])] += 1
        session = self.session
        log.info(
            "refused stage=%s reply=%r client=%s helo=%r sender=%r%s",
            stage,
            reply,
            session.client_host,
            session.host_name or "",
            sender or self.envelope.mail_from or "",
            f" recipient={recipient!r}" if recipient else "",
        )
        self._reply(reply)
        if last or reply.startswith("421"):
            raise SessionOver(reason=reply)

    def _error(self, reply: str) -> None:
        """Answer a protocol error; too many of them end the session."""
        self._errors += 1
        self._refuse("command", reply)
        if self._errors > ERRORS_MAX:
            self._refuse("command", f"421 4.7.0 {self.hostname} Error: too many errors")

    def _count_junk(self) -> None:
        self._junk_commands += 1
        if self._junk_commands > JUNK_COMMANDS_MAX:
            self._refuse("command", f"421 4.7.0 {self.hostname} Error: too many commands without mail")

    def _mail_arguments(self, argument: str) -> MailArguments | None:
        """Return what MAIL says; None if it was refused for the size it declares.

        Raises:
            CommandRefused: it is out of place, or cannot be read.
        """
        if not self.session.host_name:
            raise CommandRefused("503 5.5.1 Error: send EHLO or HELO first")
        if self.envelope.mail_from is not None:
            raise CommandRefused("503 5.5.1 Error: nested MAIL command")
        if self.session.needs_login and not self.session.user:
            raise CommandRefused("530 5.7.0 Error: log in first")
        arguments = parse_mail(argument, self.session.rights, self._takes_dsn)
        if arguments.size_bytes > self._settings.max_message_bytes:
            self._refuse("mail", "552 5.3.4 Error: message size exceeds fixed limit")  # RFC 1870 §6.1
            self._count_junk()
            return None
        return arguments

    def _takes_dsn(self) -> bool:
        """True if this client may ask for notifications.

        Other clients may not: `NOTIFY=SUCCESS` with a forged sender would make us write to any address. Their own
        server reports the hand-over to us instead.
        """
        return (self.session.rights.relay or self.session.needs_login) and self._host.takes_dsn()

    def _begin_transaction(self, arguments: MailArguments) -> None:
        envelope = self.envelope
        envelope.mail_from = arguments.path.address
        envelope.mail_options = arguments.options
        envelope.smtp_utf8 = arguments.smtputf8
        envelope.body_8bitmime = arguments.body_8bitmime
        envelope.size_declared_bytes = arguments.size_bytes
        envelope.returned = arguments.returned
        envelope.envelope_id = arguments.envelope_id

    def _ask_sender(self, arguments: MailArguments) -> Any:
        """Begin a user's transaction if the login is still valid and the user may send as the sender address."""
        recipients = self._host.recipients
        assert recipients is not None
        address = arguments.path.address

        def check(answered: Callable[[str], None]) -> None:
            def login_checked(refusal: str) -> None:
                if refusal or not address:
                    answered(refusal)
                else:
                    recipients.may_send_as(self.session.user, address, lambda may: answered(_SENDER_REFUSALS[may]))

            self.check_login(login_checked)

        def checked(refusal: str) -> None:
            if refusal:
                self._refuse("mail", refusal, sender=address)
                self._count_junk()
                return
            self._begin_transaction(arguments)
            self._replies.append(b"250 2.1.0 Ok\r\n")

        return self._ask(check, checked, b"MAIL")

    def _recipient_found(self, key: tuple[str, str], count: int, dsn: tuple[str, str], refusal: str) -> None:
        """Answer RCPT after the recipient was looked up; the envelope had `count` of them before."""
        if refusal:
            self._recipient_refused(refusal, "@".join(filter(None, key)))
            return
        envelope = self.envelope
        envelope.recipients_seen.add(key)
        if dsn is not NO_DSN:
            for address in envelope.rcpt_tos[count:]:
                envelope.dsn[address] = dsn
        self._replies.append(b"250 2.1.5 Ok\r\n")

    def _recipient_refused(self, reply: str, recipient: str) -> None:
        self._recipients_refused += 1
        self._refuse("rcpt", reply, recipient=recipient)
        if self._recipients_refused > RECIPIENTS_REFUSED_MAX:
            self._refuse("rcpt", f"421 4.7.0 {self.hostname} Error: too many refused recipients")

    def _check_data(self, argument: str) -> None:
        """Check that content may follow.

        Raises:
            CommandRefused: DATA is out of place.
        """
        if argument:
            raise CommandRefused("501 5.5.4 Syntax: DATA")
        envelope = self.envelope
        if envelope.chunks is not None:
            raise CommandRefused("503 5.5.1 Error: DATA after BDAT")
        if not envelope.rcpt_tos:
            if envelope.recipients_refused:
                raise CommandRefused("554 5.5.1 Error: no valid recipients")  # RFC 2920 §3.1
            raise CommandRefused("503 5.5.1 Error: need RCPT command")

    def _chunks(self, argument: str) -> Chunks:
        """Return what takes the chunk that follows BDAT.

        Raises:
            SessionOver: nobody can say where it ends.
        """
        try:
            size_bytes, is_last = parse_bdat(argument)
        except CommandRefused as refused:
            self._refuse("command", refused.reply, last=True)
            raise
        if not size_bytes and not is_last:
            self._count_junk()
        envelope = self.envelope
        chunks: Chunks | None = envelope.chunks
        if chunks is None:
            settings = self._settings
            chunks = Chunks(settings.max_message_bytes, self.session.rights.loose_syntax, self._host.buffer)
            envelope.chunks = chunks
            if not envelope.rcpt_tos:
                refused_all = "554 5.5.1 Error: no valid recipients"
                chunks.refuse(refused_all if envelope.recipients_refused else "503 5.5.1 Error: need RCPT command")
        chunks.begin(size_bytes, is_last=is_last)
        return chunks

    def _is_whole(self, chunks: Chunks) -> bool:
        """Answer a chunk; return True if the message is to be answered instead, for it is whole, or cannot be kept."""
        if chunks.refusal:
            self.envelope.chunks = None
            self._error(chunks.refusal)
            return False
        if chunks.is_last or chunks.forgotten:
            return True
        self._reply("250 2.0.0 Ok: chunk taken")
        return False

    def _begin_anew(self) -> None:
        """Forget the transaction, and what came of its content."""
        envelope = self.envelope
        if envelope.chunks is not None:
            self._release()
        elif envelope.mail_from is None:
            return  # none has begun
        self.envelope = Transaction()

    def _refuse_forgotten(self, content: ContentReader | Chunks) -> None:
        """Answer the final dot of content that was not kept."""
        self.envelope = Transaction()
        if content.size_bytes > content.size_max_bytes:
            self._refuse("data", "552 5.3.4 Error: message size exceeds fixed limit")
        else:
            self._refuse("data", "452 4.3.1 Error: insufficient memory, try again later")

    def _answer(self, envelope: Any, reply: str, waited_s: float) -> None:
        """Answer the final dot with what the cluster says."""
        if reply.startswith("2"):
            statistics = self._statistics
            statistics.messages_received += 1
            statistics.messages_in_lane += envelope.in_lane
            statistics.received_by_listener[self.listener] += 1
            statistics.recipients_received += len(envelope.rcpt_tos)
            statistics.bytes_received += envelope.size_bytes
            statistics.message_bytes.observe(envelope.size_bytes)
            statistics.ack_seconds.observe(waited_s)
            statistics.clients_gone += self._lost
            self._errors = self._junk_commands = self._recipients_refused = 0
            self._reply(reply)
        else:
            self._refuse("data", reply)
        self.envelope = Transaction()

    # Commands that wait for nothing (RFC 5321 §4.1.1).

    def smtp_EHLO(self, argument: str) -> None:
        self._hello("EHLO", argument, extended=True)

    def smtp_HELO(self, argument: str) -> None:
        self._hello("HELO", argument, extended=False)

    def _hello(self, verb: str, argument: str, *, extended: bool) -> None:
        # RFC 5321 §4.1.4: mail must not be refused because the name does not verify. RFC 6531 §3.7.1: A-labels only.
        if not argument or not argument.isascii() or not argument.isprintable():
            raise CommandRefused(f"501 5.5.4 Syntax: {verb} hostname")
        self._count_junk()
        self._begin_anew()
        self.session.host_name = argument
        self.session.extended_smtp = extended
        if not extended:
            self._replies.append(self._host.helo_reply)
        else:
            host = self._host
            role = host.role_of(self.listener)
            is_secure = self.session.tls != ""
            reply = host.ehlo_reply(role, is_secure=is_secure, takes_dsn=self._takes_dsn())
            self._replies.append(self._with_mechanisms(reply) if self.session.needs_login else reply)

    def smtp_RSET(self, argument: str) -> None:
        if argument:
            raise CommandRefused("501 5.5.4 Syntax: RSET")
        self._count_junk()
        self._begin_anew()
        self._reply("250 2.0.0 Ok")

    def smtp_NOOP(self, argument: str) -> None:
        self._count_junk()
        self._reply("250 2.0.0 Ok")

    def smtp_VRFY(self, argument: str) -> None:
        if not argument:
            raise CommandRefused("501 5.5.4 Syntax: VRFY address")
        self._count_junk()
        self._reply("252 2.5.0 Cannot verify, but will take mail for whom this server serves")  # RFC 5321 §7.3

    def smtp_EXPN(self, argument: str) -> None:
        raise CommandRefused("502 5.5.1 Error: EXPN not implemented")

    def smtp_HELP(self, argument: str) -> None:
        self._count_junk()
        self._reply("214 2.0.0 Commands: EHLO HELO MAIL RCPT DATA BDAT RSET NOOP VRFY HELP QUIT")

    def smtp_QUIT(self, argument: str) -> None:
        if argument:
            raise CommandRefused("501 5.5.4 Syntax: QUIT")  # RFC 5321 §4.1.1
        self._reply("221 2.0.0 Bye")
        raise SessionOver(reason="quit")

    def _tls_layer(self, argument: str) -> ServerLayer:
        """Return what STARTTLS puts below the session, which has forgotten all that was said before (RFC 3207 §4.2).

        Raises:
            CommandRefused: there can be no TLS now.
        """
        if argument:
            raise CommandRefused("501 5.5.4 Syntax: STARTTLS")
        if self.session.tls:
            raise CommandRefused("503 5.5.1 Error: TLS has begun already")
        try:
            layer = self._host.tls_layer(cast(AnySession, self))
        except (ssl.SSLError, MemoryError) as error:
            log.error("TLS is offered and cannot begin: %s", error)
            raise CommandRefused("454 4.7.0 Error: TLS not available now, try again later") from None
        if layer is None:
            raise CommandRefused("502 5.5.1 Error: STARTTLS not available")
        self._begin_anew()
        self.session.host_name = None
        self.session.extended_smtp = False
        self._reply("220 2.0.0 Ready to start TLS")
        return layer


def methods_of(*classes: type) -> dict[bytes, Callable[..., Any]]:
    """Return what carries out each command, by its verb; later classes go before earlier ones, all before the rules."""
    return {
        name.removeprefix("smtp_").encode(): method
        for each in (Authentication, SessionRules, *classes)
        for name, method in vars(each).items()
        if name.startswith("smtp_")
    }
