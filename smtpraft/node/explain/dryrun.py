"""Plays a client against the node's own SMTP session, in memory, and stops where the message would be proposed.

No filter runs: a milter may learn from a message, or send one. The session's log lines and counts stay in the run.
"""

import asyncio
import contextlib
import logging
from collections.abc import Iterator, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from typing import Final

import msgspec

from smtpraft.admin.tracing.explain import ExplainRequest
from smtpraft.config import SENDER_CHECKS_FILTER, ListenerRole, SmtpSettings, named_filters
from smtpraft.delivery.smtp import tokens
from smtpraft.protocols.dkim.keys import DkimKey
from smtpraft.protocols.mail.lineends import crlf
from smtpraft.runtime.addresses import Address
from smtpraft.smtp.admission import LocalCounts
from smtpraft.smtp.checks.readdress import recipient_key
from smtpraft.smtp.host import SessionHost
from smtpraft.smtp.policy import MemberDomains
from smtpraft.smtp.services import Services
from smtpraft.smtp.session import SessionProtocol
from smtpraft.smtp.state import Client
from smtpraft.spool.client import Submission
from smtpraft.spool.history.refusals import RefusedMail

HELO: Final = "client.invalid"
QUEUED: Final = "250 2.0.0 Ok: queued"

_WARNINGS: Final[ContextVar[list[str] | None]] = ContextVar("dry_run_warnings", default=None)


@dataclass(slots=True)
class DryCommand:
    """A command, its reply, and what the session has decided meanwhile."""

    command: str
    argument: str
    reply: str
    refused_by: str
    rules: Sequence[str]
    warnings: Sequence[str]
    skips: frozenset[str] = field(default_factory=frozenset)

    @property
    def is_accepted(self) -> bool:
        """True for a positive reply."""
        return self.reply.startswith("2")


class _Wire(asyncio.Transport):
    """Collects the last line of each reply."""

    def __init__(self, client: str, server: Address) -> None:
        super().__init__({"peername": (client, 0), "sockname": (server.host, server.port)})
        self.replies: asyncio.Queue[str] = asyncio.Queue()

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.replies.put_nowait(bytes(data).splitlines()[-1].decode())

    def close(self) -> None:
        self.replies.put_nowait("421 the connection is closed")

    def is_closing(self) -> bool:
        return False

    def pause_reading(self) -> None:
        pass

    abort = write_eof = resume_reading = pause_reading


class DryRun:
    """One session. Create it on a thread, which compiles the rules; then await `play` once."""

    def __init__(
        self,
        settings: SmtpSettings,
        services: Services,
        keys: Sequence[DkimKey],
        members: MemberDomains,
        listener: tuple[ListenerRole, Address],
    ) -> None:
        self.role, self.address = listener
        self.exchanges: list[DryCommand] = []
        self.client: Client | None = None
        self.submission: Submission | None = None
        self.message = b""
        self._refused_by = ""
        self._warnings: list[str] = []
        self._listener = f"{self.role.value}={self.address}".removeprefix("=")
        services = replace(services, submit=self._submit, record_refusal=self._note_refusal)
        self._host = SessionHost(settings, services, [self._listener], LocalCounts(), runs_filters=False)
        self._host.configure(settings, keys, None)
        self._host.use_member_domains(members)

    async def play(self, request: ExplainRequest, *, has_tls: bool) -> None:
        """Send the request's commands, until one ends the transaction."""
        self._wire = _Wire(request.address, self.address)
        self._session = SessionProtocol(self._host, asyncio.get_running_loop())
        self._session.listener = self._listener
        self.envelope = self._session.envelope
        with _logging_into(self._warnings):
            try:
                self._session.connection_made(self._wire)
                if await self._say("connect", request.address, b""):
                    self.client = self._session.session
                    self.client.tls = "TLSv1.3 assumed" if has_tls and self._uses_tls(request) else ""
                    await self._converse(request, self.client)
            finally:
                self._session.abandon()
                # A node rarely collects cycles, and these would keep the signer's threads and a table of rules.
                vars(self._host).clear()
                del self._session

    def _uses_tls(self, request: ExplainRequest) -> bool:
        return not request.no_tls or self.role is ListenerRole.SUBMISSIONS

    async def _converse(self, request: ExplainRequest, client: Client) -> None:
        helo = request.helo.strip() or HELO
        if not await self._say("EHLO", helo, f"EHLO {helo}\r\n".encode()):
            return
        if request.login and not await self._say("AUTH", request.login, b"AUTH PLAIN =\r\n"):
            return
        sender, *recipients = map(_without_brackets, (request.sender, *request.recipients))
        utf8 = "" if "".join((sender, *recipients)).isascii() else " SMTPUTF8"
        mail = f"MAIL FROM:<{sender}> SIZE={request.size_bytes}{utf8}\r\n"
        if not await self._say("MAIL", sender or "<>", mail.encode()):
            return
        for recipient in recipients:
            is_accepted = await self._say("RCPT", recipient, f"RCPT TO:<{recipient}>\r\n".encode())
            if is_accepted and recipient_key(recipient) not in self.envelope.discarded:
                self.exchanges[-1].skips = self.envelope.skips_for(recipient)
            if self._session.over:
                return
        if not self.envelope.has_recipients:
            return
        filters = set(filters_for(self._host.settings, client)) - self.envelope.skips
        if SENDER_CHECKS_FILTER.use in filters and self.envelope.rcpt_tos:
            self.envelope.dmarc, self.envelope.spf = request.dmarc, request.spf
        text = request.message or (f"From: {self.envelope.mail_from}\n\n" if sender else "\n")
        self.message = await asyncio.to_thread(crlf, text.encode(errors="replace"))
        await self._say("DATA", "", b"BDAT %d LAST\r\n%b" % (len(self.message), self.message))

    async def _say(self, command: str, argument: str, data: bytes) -> bool:
        """Send `data`, and record the exchange. Return True if it is accepted."""
        known, rest, self._refused_by = len(self.envelope.rules), memoryview(data), ""
        while rest:
            room = self._session.get_buffer(-1)
            count = min(len(room), len(rest))
            room[:count], rest = rest[:count], rest[count:]
            self._session.buffer_updated(count)
            await asyncio.sleep(0)
        reply, rules = await self._wire.replies.get(), self.envelope.rules[known:]
        self.exchanges.append(DryCommand(command, argument, reply, self._refused_by, rules, self._warnings.copy()))
        self._warnings.clear()
        return self.exchanges[-1].is_accepted

    def _submit(self, submission: Submission) -> None:
        self.submission = Submission(submission.envelope, submission.content, 0)  # without its session
        self._wire.replies.put_nowait(QUEUED)

    def _note_refusal(self, encoded: bytes) -> None:
        refusal = msgspec.msgpack.decode(encoded, type=RefusedMail)
        self._refused_by = "" if refusal.reply.startswith("2") else refusal.rule


def filters_for(settings: SmtpSettings, client: Client) -> list[str]:
    """Return the names of the filters that apply to a client."""
    return [entry.use for entry in named_filters(settings) if entry.applies_to(not client.rights.relay, client.port)]


def _without_brackets(address: str) -> str:
    return address.strip().removeprefix("<").removesuffix(">")


@contextlib.contextmanager
def _logging_into(warnings: list[str]) -> Iterator[None]:
    """Keep the lines of this task, and of all that it starts, out of the log. A bug's traceback still gets there."""
    for handler in filter(None, (*logging.getLogger().handlers, logging.lastResort)):
        handler.addFilter(_is_for_the_log)  # a second call adds nothing
    token = _WARNINGS.set(warnings)
    try:
        yield
    finally:
        _WARNINGS.reset(token)


def _is_for_the_log(record: logging.LogRecord) -> bool:
    warnings = _WARNINGS.get()
    if warnings is None or record.exc_info or record.name == tokens.log.name:  # a renewal is real
        return True
    if record.levelno >= logging.WARNING and record.getMessage() not in warnings:
        warnings.append(record.getMessage())
    return False
