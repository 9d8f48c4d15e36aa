"""What happens to mail: who may send it, and the hand-over to the cluster. Plain methods, and aiosmtpd's hooks.

The reply to the final dot is a promise (RFC 5321 §4.2.5): 2yz, the message is on the disks of a majority; 4yz or 5yz,
it is never delivered. When neither can be promised nothing is said and the connection is closed, which a client takes
for "try again": a repeat is better than a loss.
"""

# ruff: noqa: N802 -- the names of the hooks are aiosmtpd's

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Callable, Sequence
from functools import partial
from time import monotonic
from typing import Final, Protocol, TypeVar

from smtpraft.config import SmtpSettings
from smtpraft.errors import NotReplicated, OutcomeUnknown, Stopped
from smtpraft.recipients.result import RecipientAnswer, Recipients, forwarded
from smtpraft.smtp.authors import Authorship, AuthorWarnings, check_authors
from smtpraft.smtp.command import NO_DSN, no_dsn, original_recipient
from smtpraft.smtp.policy import RelayPolicy
from smtpraft.smtp.signing import Signing
from smtpraft.smtp.state import COMMIT_BYTES_PER_S, Client, SessionOver, Transaction
from smtpraft.smtp.statistics import SmtpStatistics
from smtpraft.smtp.trace import DateLine, count_received, missing_fields, protocol_of, received_line
from smtpraft.spool.client import Submission
from smtpraft.spool.messagelog import RECEPTION, USER_RECEPTION, MessageEvent, tell
from smtpraft.spool.types import DsnRequest, Envelope, MessageId

log = logging.getLogger(__name__)


SubmitMail = Callable[[Submission], None]
"""Where accepted mail goes: `SpoolClient.submit`."""
RECIPIENTS_MORE: Final = 1000  # as many as one alias may stand for, beyond those that the client names
FULL: Final = "452 4.3.1 Error: insufficient system storage, try again later"
FROM_UNKNOWN: Final = "451 4.3.0 Error: the address in the From: field cannot be looked up, try again later"

_T = TypeVar("_T")


class HandledSession(Protocol):
    """What the handler needs of a session."""

    loop: asyncio.AbstractEventLoop

    @property
    def gone(self) -> bool:
        """True if the client has left."""

    def wait_anew(self) -> None:
        """Let the time begin again that a client is made to wait for the reply to its final dot."""

    def check_login(self, checked: Callable[[str], None]) -> None:
        """Call `checked` with "" if the client's login is still valid, else with the refusal."""

    def answer_message(self, envelope: Transaction, reply: str) -> None:
        """Take the reply to the final dot; "": nobody knows whether the message is committed, and nothing may be said.

        Called once, perhaps before `commit` returns.
        """


class WaitingServer(HandledSession, Protocol):
    """A session whose coroutine waits for the reply to the final dot."""

    replied: asyncio.Future[str]


class Reception(Submission):
    """A message between its final dot and the reply: the waiting session, and the time at which it began to wait."""

    __slots__ = ("_handler", "_server", "_transaction", "trace")

    def __init__(
        self,
        handler: MailHandler,
        server: HandledSession,
        transaction: Transaction,
        trace: str,
        envelope: Envelope,
        content: Sequence[bytes],
        deadline_s: float,
    ) -> None:
        """`trace` is the transaction's id, which the `Received:` line has."""
        super().__init__(envelope, content, deadline_s)
        self._handler = handler
        self._server = server
        self._transaction = transaction
        self.trace = trace

    def done(self, message: MessageId | None, error: Exception | None) -> None:
        """Answer the client, then log: the client need not wait for that."""
        if message is None:
            self._server.answer_message(self._transaction, self._handler.reply_to_failed(self, error))
            return
        waited_ms = round((monotonic() - self.began) * 1000, 1)
        self._server.answer_message(self._transaction, f"250 2.0.0 Ok: queued as {message}")
        if log.isEnabledFor(logging.INFO):
            self._log(message, waited_ms)

    def _log(self, message: MessageId, waited_ms: float) -> None:
        mail = self.envelope
        count, size_bytes = len(mail.recipients), self._transaction.size_bytes
        left = "true" if self._server.gone else "false"
        values = (message, self.trace, mail.client_host, mail.helo, mail.sender, count, size_bytes, waited_ms, left)
        try:
            tell(
                log,
                MessageEvent(USER_RECEPTION, (*values, mail.auth)) if mail.auth else MessageEvent(RECEPTION, values),
            )
        except Exception:
            log.exception("a reception was not logged id=%s", message)


class MailHandler:
    """The decisions of one server, for both engines: plain methods, and the same as hooks."""

    def __init__(
        self,
        settings: SmtpSettings,
        *,
        policy: RelayPolicy,
        submit: SubmitMail,
        ready: Callable[[], bool],
        full: Callable[[], bool],
        statistics: SmtpStatistics,
        clock: Callable[[], float],
        instance: str,
        signing: Signing | None = None,
        recipients: Recipients | None = None,
        takes_dsn: Callable[[], bool] = no_dsn,
    ) -> None:
        self._settings = settings
        self._policy = policy
        self._submit = submit
        self._ready = ready
        self._full = full
        self._statistics = statistics
        self._clock = clock
        self._signing = signing
        self._recipients = recipients
        self._takes_dsn = takes_dsn
        self.rights_of_users = policy.rights_of_users
        self.next_trace: Callable[[], str] = map(f"{instance}-".__add__, map("%x".__mod__, itertools.count(1))).__next__
        """Return a new transaction's id. Made of builtins, so that the front needs no frame of Python for it."""
        self._dates = DateLine()
        self._author_warnings = AuthorWarnings(clock)

    def date_now(self) -> str:
        """Return the date of a `Received:` line; the same string for a second."""
        return self._dates.at(self._clock())

    def mail_refusal(self) -> str:
        """Return why no message can be taken now, "" if it can. Cheaper for both sides than to refuse the content."""
        if self._full():
            return FULL  # RFC 5321 §4.2.3: 452 says that storage is short, and that the client may try again later
        if not self._ready():
            return "451 4.3.0 Error: this node reaches no leader that has a majority, try again later"
        return ""

    def take_recipient(self, session: Client, envelope: Transaction, address: str) -> str:
        """Add one recipient to the envelope, or return the refusal; "": taken."""
        local_part, at, domain = address.rpartition("@")
        if not at:
            address = self._policy.postmaster
            if address in envelope.rcpt_tos:
                return ""
        elif refusal := self._policy.refusal(session.rights, local_part, domain):
            return refusal
        envelope.rcpt_tos.append(address)
        return ""

    def must_ask(self, domain: str) -> bool:
        """True if the addresses of `domain` have to be looked up: it is served here, and somebody knows them.

        "": that of a bare `postmaster`.
        """
        recipients = self._recipients
        return recipients is not None and recipients.is_needed and (not domain or self._policy.is_local(domain))

    def find_recipient(
        self, session: Client, envelope: Transaction, address: str, answered: Callable[[str], None]
    ) -> None:
        """As `take_recipient` where `must_ask` says so; calls `answered` with the refusal, or with ""."""
        local_part, at, domain = address.rpartition("@")
        if at and (refusal := self._policy.refusal(session.rights, local_part, domain)):
            answered(refusal)
            return

        def found(what: RecipientAnswer) -> None:
            refusal = what.refusal
            if session.rights.relay and what.addresses:
                refusal = ""  # devices do not come again; if it cannot be delivered, they hear of it
            if not refusal:
                if len(envelope.rcpt_tos) + len(what.addresses) > self._settings.max_recipients + RECIPIENTS_MORE:
                    answered("452 4.5.3 Error: too many recipients")  # RFC 5321 §4.5.3.1.10
                    return
                there = set(envelope.rcpt_tos)
                for each in what.addresses:
                    if each not in there:
                        envelope.rcpt_tos.append(each)
                        if each != address:
                            envelope.originals[each] = address
                envelope.sender_outside = envelope.sender_outside or what.sender
            answered(refusal)

        assert self._recipients is not None
        self._recipients.find(address, envelope.mail_from or "", found)

    def commit(self, server: HandledSession, session: Client, envelope: Transaction) -> None:
        """Commit the message; call `server.answer_message` with the reply to the final dot."""
        if count_received(envelope.content_blocks) > self._settings.max_received_headers:
            server.answer_message(envelope, "554 5.4.6 Error: too many hops")
            return
        if self._full():
            server.answer_message(envelope, FULL)
            return
        if session.user:
            self._commit_for_user(server, session, envelope)
        else:
            self._sign(server, session, envelope, self._signing_for(session, envelope))

    def _signing_for(self, session: Client, envelope: Transaction) -> Signing | None:
        """Return the signer if the client may relay and there is a key for the author's domain."""
        signing = self._signing
        if signing is None or not session.rights.relay or not signing.concerns(envelope.content_blocks):
            return None
        return signing

    def _commit_for_user(self, server: HandledSession, session: Client, envelope: Transaction) -> None:
        """Check the login once more, for MAIL may be hours ago, and then the user's right to the `From:` field."""
        signing = self._signing_for(session, envelope)
        refuses = self._settings.foreign_from == "refuse"

        def login_checked(refusal: str) -> None:
            if refusal:
                server.answer_message(envelope, refusal)
            elif signing is None and not refuses:
                self._sign(server, session, envelope, None)
            else:
                assert self._recipients is not None, "a server with logins knows its addresses"
                done = _guarded(server, session, envelope, authors_checked)
                check_authors(self._recipients, session.user, envelope.content_blocks, done)

        def authors_checked(authorship: Authorship | None) -> None:
            if authorship is None:
                server.answer_message(envelope, FROM_UNKNOWN)
            elif authorship.authors:
                self._sign(server, session, envelope, signing, authorship.authors)
            else:
                self._author_warnings.warn(session.user, authorship, is_refused=refuses)
                if refuses:
                    server.answer_message(envelope, authorship.refusal)
                else:
                    self._sign(server, session, envelope, None)

        server.check_login(_guarded(server, session, envelope, login_checked))

    def _sign(
        self,
        server: HandledSession,
        session: Client,
        envelope: Transaction,
        signing: Signing | None,
        authors: tuple[str, ...] = (),
    ) -> None:
        """Add our `Received:` line, sign the message unless `signing` is None, and hand it over."""
        trace = self.next_trace()
        content = self._with_trace(session, envelope, trace)
        if signing is None:
            self._hand_over(server, session, envelope, trace, content)
        else:
            hand_over = partial(self._hand_over, server, session, envelope, trace)
            signing.begin(content, self._clock(), authors, _guarded(server, session, envelope, hand_over))

    def _hand_over(
        self, server: HandledSession, session: Client, envelope: Transaction, trace: str, content: Sequence[bytes]
    ) -> None:
        """Have the cluster commit the message, which is final."""
        mail = Envelope(
            sender=envelope.mail_from or "",
            recipients=tuple(envelope.rcpt_tos),
            smtputf8=envelope.smtp_utf8,
            body_8bitmime=envelope.body_8bitmime or not envelope.content_ascii,
            client_host=session.client_host,
            helo=session.host_name or "",
            auth=session.user,
            dsn=self._dsn_request(envelope),
            forwarded=forwarded(envelope.sender_outside, envelope.rcpt_tos, self._policy.is_local),
        )
        deadline_s = self._settings.commit_timeout_s + envelope.size_bytes // COMMIT_BYTES_PER_S
        reception = Reception(self, server, envelope, trace, mail, content, deadline_s)
        envelope.handed_over = True
        self._submit(reception)

    def reply_to_failed(self, reception: Reception, error: Exception | None) -> str:
        """Return the reply to a message that the cluster has not taken, or may not have."""
        trace, client = reception.trace, reception.envelope.client_host
        match error:
            case NotReplicated():
                log.warning("not replicated trace=%s client=%s error=%r", trace, client, error)
                if self._full():
                    return FULL
                return "451 4.3.0 Error: the message could not be replicated, try again later"
            case Stopped():
                return f"421 4.3.2 {self._settings.hostname} Service shutting down"
            case OutcomeUnknown():
                log.warning("outcome unknown trace=%s client=%s error=%r", trace, client, error)
            case _:
                # We cannot tell how far it got.
                log.error("outcome unknown trace=%s client=%s", trace, client, exc_info=error)
        self._statistics.outcomes_unknown += 1
        return ""

    # The same as hooks of aiosmtpd's, for the engine of that name.

    async def handle_MAIL(
        self, server: HandledSession, session: Client, envelope: Transaction, address: str, options: list[str]
    ) -> str:
        """Take or refuse a message."""
        return self.mail_refusal() or "250 2.1.0 Ok"

    async def handle_RCPT(
        self, server: HandledSession, session: Client, envelope: Transaction, address: str, options: list[str]
    ) -> str:
        """Take or refuse one recipient."""
        if not self.must_ask(address.rpartition("@")[2] if "@" in address else ""):
            return self.take_recipient(session, envelope, address) or "250 2.1.5 Ok"
        answered: asyncio.Future[str] = server.loop.create_future()
        self.find_recipient(session, envelope, address, answered.set_result)
        return await answered or "250 2.1.5 Ok"

    async def handle_DATA(self, server: WaitingServer, session: Client, envelope: Transaction) -> str:
        """Commit the message and say so.

        Raises:
            SessionOver: nobody knows whether it is committed.
        """
        server.replied = server.loop.create_future()
        self.commit(server, session, envelope)
        try:
            reply = await server.replied
        except asyncio.CancelledError:
            log.warning("outcome unknown client=%s error='server closed'", session.client_host)
            raise
        if not reply:
            raise SessionOver(reason="outcome unknown")
        return reply

    def _with_trace(self, session: Client, envelope: Transaction, transaction_id: str) -> list[bytes]:
        """Return the content with our `Received:` line before it; empties `envelope.content_blocks`."""
        recipient = envelope.rcpt_tos[0] if len(envelope.rcpt_tos) == 1 else ""
        date = self.date_now()
        protocol = protocol_of(
            is_extended=session.extended_smtp,
            is_utf8=envelope.smtp_utf8,
            is_secure=session.tls != "",
            has_login=session.user != "",
        )
        line = received_line(
            helo=session.host_name or "",
            client_host=session.client_host,
            hostname=self._settings.hostname,
            protocol=protocol,
            transaction_id=transaction_id,
            recipient=envelope.originals.get(recipient, recipient),
            date=date,
            tls=session.tls,
        )
        blocks = envelope.content_blocks
        envelope.content_blocks = []
        if session.user:
            line += missing_fields(blocks, date, f"{transaction_id}@{self._settings.hostname}")
        if blocks and blocks[0][:1] in (b" ", b"\t"):
            line += b"\r\n"  # no header: its first line would be read as the continuation of ours
        return [line, *blocks]

    def _dsn_request(self, envelope: Transaction) -> DsnRequest | None:
        """Return the notices that the sender asked for; they name the address as given, not an alias's targets."""
        names_originals = envelope.originals and self._takes_dsn()
        if not (envelope.dsn or envelope.envelope_id or envelope.returned or names_originals):
            return None
        recipients = []
        for address in envelope.rcpt_tos:
            notify, original = envelope.dsn.get(address, NO_DSN)
            if not original and names_originals and address in envelope.originals:
                original = original_recipient(envelope.originals[address])
            recipients.append((notify, original))
        return DsnRequest(envelope.returned, envelope.envelope_id, tuple(recipients))


def _guarded(
    server: HandledSession, session: Client, envelope: Transaction, step: Callable[[_T], None]
) -> Callable[[_T], None]:
    """Return `step` of a commit as a callback: it restarts the client's timer, and answers the client if it raises."""

    def run(result: _T) -> None:
        try:
            server.wait_anew()
            step(result)
        except Exception:
            log.exception("hand-over failed client=%s", session.client_host)
            unknown = envelope.handed_over
            server.answer_message(envelope, "" if unknown else "451 4.3.0 Error: internal error, try again later")

    return run
