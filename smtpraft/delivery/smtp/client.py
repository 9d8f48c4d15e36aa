"""Sends messages over one session with an SMTP or LMTP server.

The final dot makes the server responsible for a message. It is passed to the kernel right after `may_send` has returned
True, in one system call with at most the last piece of the text. If the kernel takes only part of that piece, the rest
is flushed first and `may_send` is checked again. A process that was paused before the system call checks again when it
resumes (`laststep`). Addresses are validated before they are written, and a bare CR, LF or NUL is never sent.

A long text is read while it is sent. If a piece cannot be read, the connection is dropped without a final dot, so the
server discards what it has.

`servers` chooses the server, and `tls.requirements` decides what TLS must prove.

    [RSET] MAIL RCPT... DATA  ──▶          one write if the server offers PIPELINING (RFC 2920), else one by one
                              ◀── replies
    text, dots stuffed        ──▶          in pieces, each flushed
    .                         ──▶          with the last of them
                              ◀── one reply (SMTP), or one for each accepted recipient (LMTP, RFC 2033 §4.2)
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import logging
import re
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final

from smtpraft.delivery import addresses
from smtpraft.delivery.attempt import (
    DATA,
    END_OF_DATA,
    GONE_STATUS,
    MAIL,
    RCPT,
    Abandoned,
    DeliveryStatus,
    FailureScope,
    OutgoingMail,
    RecipientResult,
    Reply,
    answer_of,
    as_deferral,
    deferred,
    failed,
    gone,
)
from smtpraft.delivery.content.text import Form, MailText
from smtpraft.delivery.pieces import pieces_of
from smtpraft.delivery.smtp.session import Extensions, OutgoingSession, Server, Timeouts
from smtpraft.delivery.tls.failure import UNSUPPORTED_STATUS
from smtpraft.protocols.mail.body import stuffed
from smtpraft.protocols.tls.layer import RECORD_BYTES_MAX
from smtpraft.spool.types import DsnRequest

log = logging.getLogger("smtpraft.delivery.smtp_client")

RECIPIENTS_PER_TRANSACTION: Final = 50  # as Postfix. RFC 5321 §4.5.3.1.8 asks for 100, but Amazon SES takes only 50
FINAL_DOT: Final = b".\r\n"
YIELD_AFTER_BYTES: Final = 1024 * 1024  # yield to the loop after this many bytes, so that heartbeats are not delayed
UNSENT_BYTES_MAX: Final = 64 * 1024  # in the kernel, which would take megabytes for each slow server
CONTACT_POLL_S: Final = 0.02
TLS_FIRST: Final = 530  # RFC 3207 §4
NEEDS_UTF8_STATUS: Final = "5.6.7"  # RFC 6531 §3.5
SEALED_BYTES_MAX: Final = RECORD_BYTES_MAX - len(FINAL_DOT)
FULL_POLL_S: Final = 0.01  # the dot bypasses the transport, so there is no callback when the socket has room

_ASKS_FOR_TLS: Final = re.compile(r"\b(?:STARTTLS|TLS|SSL\b|(?:un)?encrypt)|^[45]\.7\.1[01]\b", re.IGNORECASE)
_TOO_MANY: Final = {452: ("4.0.0", "4.5.3"), 552: ("5.0.0", "5.5.3")}
PLAIN_ADDRESS: Final = re.compile(r"[A-Za-z0-9.!#$%&'*+/=?^_`{|}~@-]+")


class Stage(enum.Enum):
    """How far a transaction has come."""

    NEW = enum.auto()
    ENVELOPE = enum.auto()
    """MAIL, RCPT and DATA were sent in one write."""
    TEXT = enum.auto()
    """DATA was answered, and a part of the text was sent."""
    DOT = enum.auto()
    """The final dot was sent."""


class SmtpConnection(OutgoingSession):
    """One session, for one coroutine at a time: `open`, then `send` as often as `usable`, then `quit` or `abort`."""

    def __init__(self, server: Server, *, lmtp: bool, timeouts: Timeouts) -> None:
        super().__init__(server, lmtp=lmtp, timeouts=timeouts)
        self.transmitted = False
        """True if the last transaction's final dot was written. The server may then have the message."""

    @property
    def allows_fast_path(self) -> bool:
        """True if `couriers.pipeline` may send on this connection."""
        return self.extensions.pipelining and not self._parser.stray

    # --- One transaction

    async def send(
        self, transaction: OutgoingMail, stage: Stage = Stage.NEW, unsent: bytes = b""
    ) -> list[RecipientResult]:
        """Run one transaction of up to `RECIPIENTS_PER_TRANSACTION` recipients, and return their answers, in order.

        `stage` is how far `couriers.pipeline` got with it. At `Stage.TEXT`, `unsent` is the rest of the text,
        including the final dot, or empty if the server has cut the text short.

        Failures of the server, such as a lost connection, are returned as answers. Check `usable` afterwards.

        Raises:
            Abandoned: `may_send` said no; the connection is dropped and the final dot was not written.
            StepFailed: the message cannot be converted for this server; nothing of it was sent.
            TextUnavailable, and all that `Form.rest` raises: the final dot was not written.
        """
        assert 0 < len(transaction.recipients) <= RECIPIENTS_PER_TRANSACTION
        text, extensions = transaction.text, self.extensions
        if self._lmtp and stage is Stage.NEW and text.offers_unchanged(extensions.eight_bit, extensions.smtputf8):
            return await self._send_unchanged(transaction)
        form = text.form(extensions.eight_bit, extensions.smtputf8)
        if form is None:
            form = await text.converted(extensions.eight_bit, extensions.smtputf8)
        if 0 < extensions.size_bytes_max < form.size_bytes:
            form = text.unconverted  # converted text is longer: better 8 bits than a bounce
        return await self.send_form(transaction, form, stage, unsent)

    async def _send_unchanged(self, transaction: OutgoingMail) -> list[RecipientResult]:
        """Offer a mail store the unconverted form of a message with long lines or a UTF-8 header.

        If the store refuses that form, the answers are `NOT_NOW`, so that the caller sends the converted form. One
        recipient goes first, because some stores refuse such a message with a single reply for all recipients.
        """
        text = transaction.text
        if text.taken_unchanged:
            return await self.send_form(transaction, text.unconverted)
        [answer] = await self.send_form(replace(transaction, recipients=transaction.recipients[:1]), text.unconverted)
        again = RecipientResult(DeliveryStatus.NOT_NOW, 0, "4.6.3", "the message is sent in another transaction")
        others = len(transaction.recipients) - 1
        is_refused = answer.code >= 500 if answer.code else not self.transmitted  # else the store may have it
        is_about_text = answer.command in (DATA, END_OF_DATA) and answer.status[1:4] not in (".1.", ".2.")
        if answer.verdict is DeliveryStatus.DELIVERED:
            text.taken_unchanged = True
        elif is_refused and is_about_text:
            text.taken_unchanged = False
            answer = again
        elif answer.command == MAIL or answer.scope is FailureScope.SESSION:
            return [answer] * (1 + others)
        return [answer, *[again] * others]

    async def send_form(
        self, transaction: OutgoingMail, form: Form, stage: Stage = Stage.NEW, unsent: bytes = b""
    ) -> list[RecipientResult]:
        """Like `send`, with the form that `send` has chosen. `transaction.text` is not used."""
        if stage is Stage.NEW:
            self.messages += 1
        self.transmitted = stage is Stage.DOT
        plan = EnvelopePlan(transaction, form, self.extensions, self.peer)
        if plan.commands:
            try:
                if stage is Stage.NEW or stage is Stage.ENVELOPE:
                    await self._transact(plan, transaction, form, has_begun=stage is Stage.ENVELOPE)
                elif stage is Stage.DOT or await self._hand_over(unsent, self._dot_bytes(unsent), transaction):
                    await self._read_results(plan)
                else:
                    plan.settle(self._interrupted())
            except BaseException:
                self.abort()
                raise
        answers = plan.answers()
        if self._ehlo_deferral is not None:
            self.is_spent = True  # the next message tries EHLO again, and with it TLS
            answers = [as_deferral(answer) if _wants_extension(answer) else answer for answer in answers]
        return answers if self._failed_tls is None else [self._unless_for_tls(answer) for answer in answers]

    async def verify(self, recipients: Sequence[str], sender: str = "") -> list[RecipientResult]:
        """Probe recipients with MAIL and RCPT, without sending a message."""
        self.messages += 1
        transaction = OutgoingMail("", sender, recipients, MailText(()), lambda: True, lambda: True)
        plan = EnvelopePlan(transaction, transaction.text.unconverted, self.extensions, self.peer)
        if plan.commands:
            commands = [*([b"RSET\r\n"] if self.in_transaction else []), *plan.commands, b"RSET\r\n"]
            first = len(commands) - len(plan.commands) - 1
            self.in_transaction = True
            replies: list[Reply] = []
            if self.extensions.pipelining:
                self.write(b"".join(commands))
                replies = await self._answers(len(commands), self.timeouts.command_s)
            else:
                for command in commands:
                    reply = await self._command(command, self.timeouts.command_s)
                    if reply is None:
                        break
                    replies.append(reply)
            self.in_transaction = len(replies) < len(commands)
            plan.read(replies[first : first + len(plan.commands)], self._why)
            plan.settle(RecipientResult(DeliveryStatus.DELIVERED, 250, "2.1.5", "", RCPT))
        return plan.answers()

    def _unless_for_tls(self, answer: RecipientResult) -> RecipientResult:
        """Handle a refusal in a session that is in plain text because TLS failed.

        Unless the refusal is about an address or a mailbox, the next session tries TLS again. A refusal that asks for
        TLS is made temporary. Servers ask for TLS with 530, but also with 451, 550 or 554.
        """
        is_about_address = answer.code != TLS_FIRST and answer.status[1:4] in (".1.", ".2.")
        if (
            self._failed_tls is None
            or answer.code < 400
            or answer.verdict is DeliveryStatus.NOT_NOW
            or is_about_address
        ):
            return answer
        self._failed_tls.forget_failure(self.peer)
        if answer.code != TLS_FIRST and not _ASKS_FOR_TLS.search(answer.text):
            return answer
        self.quit()
        return answer._replace(verdict=DeliveryStatus.DEFERRED, status=UNSUPPORTED_STATUS, scope=FailureScope.SESSION)

    async def _transact(self, plan: EnvelopePlan, transaction: OutgoingMail, form: Form, *, has_begun: bool) -> None:
        """Run the transaction until every recipient has an answer. `has_begun`: its commands were sent already."""
        _check(transaction)
        if self.extensions.pipelining:
            data = await self._envelope_at_once(plan, has_begun=has_begun)
        else:
            data = await self._envelope_stepwise(plan, transaction)
        if data is None:
            plan.settle(gone(f"{self.peer}: {self._why} while waiting for the answer to DATA", DATA))
        elif not data.is_intermediate:
            self._settle_without_text(plan, data)
        elif plan.accepted:
            _check(transaction)
            await self._text(plan, transaction, form)
        elif plan.all_refused:
            await self._lone_dot()
        else:
            self.abort()  # the server may have accepted a recipient, who would get an empty message

    def _settle_without_text(self, plan: EnvelopePlan, data: Reply) -> None:
        """Record the answers of a transaction whose DATA got `data` in place of 354.

        After a stray reply, each command is matched with the reply to the previous command. Only a 354 in reply to DATA
        proves that there was no stray reply. Without that proof, a recipient may have been given the refusal of another
        recipient.
        """
        answer = answer_of(data, DATA)
        is_out_of_step = data.is_positive or any(reply.is_intermediate for reply in self.replies)
        would_bounce = answer.verdict is DeliveryStatus.FAILED or plan.has_failures  # a shifted deferral does no harm
        may_be_for_another = would_bounce and plan.accepted > 0 and len(plan.commands) > 2
        unexpected = deferred("4.5.0", f"unexpected reply to DATA: {data.code} {answer.text}", DATA)
        if self.messages > 1 and (is_out_of_step or may_be_for_another):
            self.abort()  # the server may take further commands for text
            plan.withdraw_refusals(keeps_first=False)
            plan.settle(unexpected._replace(scope=FailureScope.SESSION))  # so a new connection asks again at once
        elif is_out_of_step:
            self.abort()
            plan.withdraw_refusals(keeps_first=True)  # or a server that adds a 250 to each refusal would never be done
            plan.settle(unexpected)
        else:
            plan.settle(answer)

    async def _envelope_at_once(self, plan: EnvelopePlan, *, has_begun: bool) -> Reply | None:
        """Send everything up to DATA in one write; return the reply to DATA, if there is one."""
        commands = [*plan.commands, b"DATA\r\n"]
        reset = self.in_transaction and not has_begun
        self.in_transaction = True
        self.next_has_begun = False
        if not has_begun:
            self.write((b"RSET\r\n" if reset else b"") + b"".join(commands))
        replies = await self._answers(len(commands) + reset, self.timeouts.command_s)
        if reset:
            replies = replies[1:]
        plan.read(replies[: len(plan.commands)], self._why)
        return replies[-1] if len(replies) == len(commands) else None

    async def _envelope_stepwise(self, plan: EnvelopePlan, transaction: OutgoingMail) -> Reply | None:
        """Send one command at a time, and DATA only if a recipient is accepted; return the reply to DATA, if any."""
        if self.in_transaction:
            await self._command(b"RSET\r\n", self.timeouts.command_s)
        self.in_transaction = True
        replies: list[Reply] = []
        for command in plan.commands:
            _check(transaction)
            reply = await self._command(command, self.timeouts.command_s)
            if reply is None:
                break
            replies.append(reply)
            if reply.code == 421 or not 200 <= replies[0].code < 300:
                break  # the session is over, or MAIL was refused: the rest need not be asked
        plan.read(replies, self._why)
        if not plan.accepted:
            return None
        _check(transaction)
        return await self._command(b"DATA\r\n", self.timeouts.data_s)

    async def _lone_dot(self) -> None:
        """Answer a 354 with a lone dot, because no recipient was accepted (RFC 2920 §3.1)."""
        self.write(FINAL_DOT)
        await self._answers(1, self.timeouts.dot_s)

    async def _text(self, plan: EnvelopePlan, transaction: OutgoingMail, form: Form) -> None:
        """Send the text and the final dot, and record the replies in `plan`."""
        if form.rest is not None:
            self.limit_unsent(UNSENT_BYTES_MAX)
        last = await self._all_but_last_piece(transaction, form)
        if last is None or not await self._end_text(last, transaction):
            plan.settle(self._interrupted())
            return
        await self._read_results(plan)

    async def _all_but_last_piece(self, transaction: OutgoingMail, form: Form) -> bytes | None:
        """Send the text, and return its dot-stuffed end, which goes with the dot. None if the server cuts it short."""
        stuffer = DotStuffer()
        left_bytes = form.size_bytes
        since_yield_bytes = 0
        last = b""
        async with contextlib.aclosing(pieces_of(form)) as pieces:
            async for piece in pieces:
                if form.rest is not None:
                    _check(transaction)  # the read may have waited
                left_bytes -= len(piece)
                if not left_bytes:
                    last = stuffer.block(piece)
                    continue
                self.write(stuffer.block(piece))
                since_yield_bytes += len(piece)
                if since_yield_bytes >= YIELD_AFTER_BYTES:
                    since_yield_bytes = 0
                    await asyncio.sleep(0)
                    _check(transaction)
                if self._paused:
                    await self._flushed(self.timeouts.block_s)
                    _check(transaction)
                if self._is_cut_short():
                    return None
        last += stuffer.end()
        if stuffer.replaced:
            log.warning("message held a bare CR, LF or NUL, sent as a space sender=%r", transaction.sender)
        return last

    async def _read_results(self, plan: EnvelopePlan) -> None:
        """Read the replies to the final dot, and record them for the accepted recipients."""
        wanted = self.result_count(plan.accepted)
        replies = await self._answers(wanted, self.timeouts.dot_s)
        if odd := [i for i, reply in enumerate(replies) if reply.is_intermediate]:
            self._break(f"protocol error, reply {replies[odd[0]].code}")
            self.abort()
            del replies[odd[0] :]  # it is neither a refusal nor a receipt
        answers = [answer_of(reply, END_OF_DATA) for reply in replies]
        if wanted > 1 and self.replies:
            answers = _unless_shifted(answers, [reply for reply in self.replies if reply.code != 421])
        if len(answers) == wanted:
            self.in_transaction = self.awaits_results = False
        else:
            text = f"{self.peer}: {self._why} while waiting for the answer to the message"
            # The server may have the message, so no other server is tried before the next retry (RFC 1047).
            answers += [deferred(GONE_STATUS, text, END_OF_DATA)] * (wanted - len(answers))
        if self._lmtp:
            plan.settle_each(answers)
        else:
            plan.settle(answers[0])

    async def _end_text(self, last: bytes | memoryview, transaction: OutgoingMail) -> bool:
        """Send the last piece of the text and the final dot. Return False, without a dot, if the server replies early.

        Both go in one system call if the kernel takes them, which saves a segment per message. Unsent text may wait in
        the transport's buffer, but the dot never does: only one system call lies between the last lease check and each
        of its bytes. With TLS, the whole record that holds the dot counts as the dot, since the server can decrypt
        nothing without its last byte.
        """
        if self._layer is not None and len(last) > SEALED_BYTES_MAX:
            self.write(last[:-SEALED_BYTES_MAX])
            last = last[-SEALED_BYTES_MAX:]
            if self._paused:
                await self._flushed(self.timeouts.block_s)
        rest = self.sealed(b"".join((last, FINAL_DOT)))
        return bool(rest) and await self._hand_over(rest, self._dot_bytes(rest), transaction)

    def _dot_bytes(self, rest: bytes) -> int:
        """Return how many trailing bytes count as the final dot: with TLS, its whole record."""
        return len(FINAL_DOT) if self._layer is None else len(rest)

    async def _hand_over(self, rest: bytes, dot_bytes: int, transaction: OutgoingMail) -> bool:
        """Send `rest`, whose last `dot_bytes` are the final dot, as `_end_text` describes."""

        def may_complete() -> bool:
            _check(transaction)
            return transaction.in_contact()

        until = self._loop.time() + self.timeouts.block_s
        while self._socket is not None and not self._is_cut_short():
            sent = self.write_dot(rest, may_complete)
            if sent is None:  # no majority in reach; at the end of the lease `_check` ends the attempt
                await asyncio.sleep(CONTACT_POLL_S)
                continue
            rest = rest[sent:]
            text = rest[:-dot_bytes]
            if text:
                rest = rest[len(text) :]
                self.write(text)
                if self._paused:
                    await self._flushed(self.timeouts.block_s)
            elif rest:  # the socket buffer is full, or the deadline had passed
                if self._loop.time() >= until:
                    self._break("timed out")
                await asyncio.sleep(FULL_POLL_S)
            else:
                self.transmitted = True
                self.unseal()
                return True
        return False

    def _is_cut_short(self) -> bool:
        """True if the server has replied or disconnected before the end of the message."""
        return bool(self._broken or self.replies)

    def _interrupted(self) -> RecipientResult:
        """Abort after an early reply or disconnect, and return the answer. The server cannot have the message."""
        answer = gone(f"{self.peer}: {self._why} while sending the message", DATA)
        if self.replies and self.replies[0].code >= 400:
            answer = answer_of(self.replies[0], DATA)
        self.abort()
        return answer


def _unless_shifted(answers: Sequence[RecipientResult], surplus: Sequence[Reply]) -> list[RecipientResult]:
    """Return the answers of a mail store that has sent more replies to a final dot than there are recipients.

    `surplus` are the extra replies. Any reply but the first may be the stray one, so a recipient's true reply may come
    later. An answer is kept only if all replies that could belong to its recipient have the same verdict.
    """
    verdicts = [answer.verdict for answer in answers] + [answer_of(reply, END_OF_DATA).verdict for reply in surplus]
    unknown = deferred("4.5.0", "protocol error, more replies to the message than recipients", END_OF_DATA)
    return [
        answer if place == 0 or len(set(verdicts[place : place + len(surplus) + 1])) == 1 else unknown
        for place, answer in enumerate(answers)
    ]


def _wants_extension(answer: RecipientResult) -> bool:
    """True if `answer` is a permanent failure that SMTPUTF8, STARTTLS or AUTH might have avoided."""
    return answer.verdict is DeliveryStatus.FAILED and (
        answer.status == NEEDS_UTF8_STATUS or answer.code == TLS_FIRST or bool(_ASKS_FOR_TLS.search(answer.text))
    )


def _check(transaction: OutgoingMail) -> None:
    if not transaction.may_send():
        raise Abandoned


class EnvelopePlan:
    """The MAIL and RCPT commands of one transaction, and the answer for each recipient.

    `commands` is empty if all recipients fail before anything is sent. A recipient that the server has accepted has no
    answer until the reply to the final dot: only that reply can mean delivery.
    """

    __slots__ = ("_answers", "_asked", "_passed_dsn", "all_refused", "commands")

    def __init__(self, transaction: OutgoingMail, form: Form, extensions: Extensions, peer: str) -> None:
        self._answers: list[RecipientResult | None] = [None] * len(transaction.recipients)
        self._asked: list[int] = []
        self._passed_dsn = transaction.dsn if extensions.dsn else None
        self.commands: list[bytes] = []
        self.all_refused = False
        """True if the server explicitly refused every RCPT."""
        refusal = self._plan(transaction, form, extensions, peer)
        if refusal is not None:
            self._answers = [answer or refusal for answer in self._answers]
            self.commands = []

    def _plan(self, transaction: OutgoingMail, form: Form, extensions: Extensions, peer: str) -> RecipientResult | None:
        """Fill in the commands, or return why the message as a whole cannot be offered to this server."""
        size_bytes = form.size_bytes
        if 0 < extensions.size_bytes_max < size_bytes:
            text = f"message of {size_bytes} bytes is larger than the {extensions.size_bytes_max} that {peer} takes"
            return failed("5.3.4", text, MAIL)
        utf8 = form.utf8_header and extensions.smtputf8
        sender = _path(transaction.sender, extensions, MAIL, peer) if transaction.sender else b""
        if isinstance(sender, RecipientResult):
            return sender
        self.commands.append(b"")
        for i, recipient in enumerate(transaction.recipients):
            path = _path(recipient, extensions, RCPT, peer)
            if isinstance(path, RecipientResult):
                self._answers[i] = path
                continue
            utf8 = utf8 or not path.isascii()
            self._asked.append(i)
            wishes = b""
            if transaction.dsn is not None and extensions.dsn:
                wishes = _rcpt_parameters(transaction.dsn, i, extensions)
                utf8 = utf8 or not wishes.isascii()
            self.commands.append(b"RCPT TO:<%b>%b\r\n" % (path, wishes))
        mail = b"MAIL FROM:<%b>" % sender
        if extensions.size:
            mail += b" SIZE=%d" % size_bytes
        if form.eight_bit and extensions.eight_bit:
            mail += b" BODY=8BITMIME"
        if utf8 or not sender.isascii():
            mail += b" SMTPUTF8"
        if transaction.dsn is not None and extensions.dsn:
            for keyword, value in (("RET", transaction.dsn.returned), ("ENVID", transaction.dsn.envelope_id)):
                mail += f" {keyword}={value}".encode() if value else b""
        self.commands[0] = mail + b"\r\n"
        if not self._asked:
            self.commands = []
        return None

    def read(self, replies: Sequence[Reply], why: str) -> None:
        """Record the replies to `commands`, in order. `why` is the reason if some are missing."""
        if not replies:
            self.settle(gone(f"{why} while waiting for the answer to {MAIL}", MAIL))
            return
        self.all_refused = len(replies) == len(self.commands) and all(reply.code >= 400 for reply in replies[1:])
        mail = answer_of(replies[0], MAIL)
        if mail.verdict is not DeliveryStatus.DELIVERED:
            self.settle(mail)
            return
        answers = [answer_of(reply, RCPT) for reply in replies[1 : len(self.commands)]]
        some = any(answer.verdict is DeliveryStatus.DELIVERED for answer in answers)
        for i, answer in zip(self._asked, answers, strict=False):
            if answer.verdict is not DeliveryStatus.DELIVERED:
                self._answers[i] = _not_now(answer) if some else answer
        if len(answers) < len(self._asked):
            self.settle(gone(f"{why} while waiting for the answer to {RCPT}", RCPT))

    @property
    def accepted(self) -> int:
        """The number of accepted recipients that wait for the reply to the final dot."""
        return self._answers.count(None)

    @property
    def has_failures(self) -> bool:
        """True if a recipient has been refused for good."""
        return any(answer is not None and answer.verdict is DeliveryStatus.FAILED for answer in self._answers)

    def settle(self, answer: RecipientResult) -> None:
        """Record `answer` for every recipient that has none yet."""
        self._answers = [a or answer for a in self._answers]

    def withdraw_refusals(self, *, keeps_first: bool) -> None:
        """Forget the refusals that `read` has recorded, so that `settle` answers for those recipients too."""
        refused = [i for i in self._asked if self._answers[i] is not None]
        for i in refused[1:] if keeps_first else refused:
            self._answers[i] = None

    def settle_each(self, answers: Sequence[RecipientResult]) -> None:
        """Record one of `answers` for each recipient that has none yet, in order (LMTP)."""
        each = iter(answers)
        self._answers = [a or next(each) for a in self._answers]

    def answers(self) -> list[RecipientResult]:
        """Return all answers, in the order of the transaction's recipients."""
        answers = [answer for answer in self._answers if answer is not None]
        assert len(answers) == len(self._answers), "a recipient was accepted and never settled"
        if (dsn := self._passed_dsn) is not None:
            return [
                answer._replace(reports=answer.verdict is DeliveryStatus.DELIVERED and "SUCCESS" in dsn.notify(place))
                for place, answer in enumerate(answers)
            ]
        return answers


def dsn_for(dsn: DsnRequest | None, ordinals: Iterable[int]) -> DsnRequest | None:
    """Return the DSN parameters of a transaction that has only these recipients of the message."""
    if dsn is None:
        return None
    wishes = [(dsn.notify(ordinal), dsn.original(ordinal)) for ordinal in ordinals]
    return DsnRequest(dsn.returned, dsn.envelope_id, tuple(wishes))


def _rcpt_parameters(dsn: DsnRequest, place: int, extensions: Extensions) -> bytes:
    """Return the NOTIFY and ORCPT parameters of a recipient, as the client gave them (RFC 3461 §5.2.1)."""
    notify, original = dsn.notify(place), dsn.original(place)
    if not (original.isascii() or extensions.smtputf8):
        original = ""
    return (f" NOTIFY={notify}" if notify else "").encode() + (f" ORCPT={original}" if original else "").encode()


def _not_now(answer: RecipientResult) -> RecipientResult:
    """RFC 5321 §4.5.3.1.10: 452 (552 from older servers) after accepted recipients asks for another transaction."""
    return (
        answer._replace(verdict=DeliveryStatus.NOT_NOW) if answer.status in _TOO_MANY.get(answer.code, ()) else answer
    )


def _path(address: str, extensions: Extensions, command: str, peer: str) -> bytes | RecipientResult:
    """Return `address` as bytes that may stand between angle brackets, or why it may not."""
    if PLAIN_ADDRESS.fullmatch(address):
        return address.encode("ascii")
    try:
        addresses.check(address)
    except addresses.BadAddress as error:
        return failed("5.1.7" if command == MAIL else "5.1.3", str(error), command)
    if not address.isascii() and not extensions.smtputf8:
        plain = addresses.downgraded(address)
        if plain is None:
            return failed(NEEDS_UTF8_STATUS, f"address needs SMTPUTF8, which {peer} does not offer", command)
        address = plain
    return address.encode("utf-8")


class DotStuffer:
    """Dot-stuffs a message, block by block, for sending after DATA (RFC 5321 §4.5.2). It adds no final dot.

    Blocks may be cut anywhere. Only CRLF ends a line. A bare CR, a bare LF or a NUL was refused when the message came
    in. If one gets here anyway, it is sent as a space, as Postfix does, so that it cannot smuggle an end of data.
    """

    def __init__(self) -> None:
        self._line_start = True
        self._held_cr = False
        self.replaced = False
        """True if a bare CR, a bare LF or a NUL was replaced by a space."""

    def block(self, data: bytes) -> bytes:
        """Return the next block's form on the wire; may be empty."""
        if self._held_cr:
            data = b"\r" + data
        self._held_cr = data.endswith(b"\r")  # the next block may begin with its LF
        if self._held_cr:
            data = data[:-1]
        if not data:
            return b""
        data, has_bare = stuffed(data, self._line_start)
        self.replaced |= has_bare
        self._line_start = data.endswith(b"\r\n")
        return data

    def end(self) -> bytes:
        """Return the bytes that are needed to end the text with CRLF."""
        tail = b""
        if self._held_cr:
            self._held_cr = False
            self._line_start = False
            self.replaced = True
            tail = b" "
        return tail if self._line_start else tail + b"\r\n"
