"""The commands of one SMTP session, their order and their replies (RFC 5321 §4): the fast engine.

The same as `session`, without coroutines: each command is a plain method, and what must be waited for (a commit, room
in memory) calls back. Nothing escapes: an exception is logged and answered `451`, for a `500` would make the sender
bounce good mail; once a message was handed over, nothing is said but what the cluster says of it.
"""

# ruff: noqa: N802 -- the names of the command methods are aiosmtpd's

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from time import monotonic
from typing import Any, TypeVar

from smtpraft.mail.mailbox import canonical_domain
from smtpraft.smtp.chunks import Chunks
from smtpraft.smtp.command import COMMAND_BYTES_MAX, NO_DSN, CommandRefused, parse_rcpt
from smtpraft.smtp.protocol import FastConnection
from smtpraft.smtp.rules import BARE_OCTET, OVERDUE_COMMIT_S, RESERVE_BYTES, SessionRules, methods_of
from smtpraft.smtp.scan import ContentReader
from smtpraft.smtp.scan.faults import BareOctet, LineFault
from smtpraft.smtp.state import COMMIT_BYTES_PER_S, SessionOver, Transaction

log = logging.getLogger(__name__)

_T = TypeVar("_T")


class CommandSession(FastConnection, SessionRules):
    """One session, from greeting to QUIT; `FastSession` is what a transport connects to."""

    def _go_on(self) -> None:
        """Carry out every complete command that was received, until something must be waited for."""
        next_command = self._lines.next_command
        count = 0
        while not (self._busy or self._writing_paused) and self._content is None:
            if self._gives_way(count):
                return
            if self._hears is not None:
                line = self._next_line()
                if line is None:
                    break
                hears, self._hears = self._hears, None
                count += 1
                self._carry_out(b"AUTH", hears, line[0])
                continue
            command = next_command()
            if command is None:
                break
            if self._host.draining:
                raise SessionOver(f"421 4.3.2 {self.hostname} Service shutting down", reason="draining")
            count += 1
            if isinstance(command, LineFault):
                self._no_command(command)
            else:
                verb, argument, line_bytes = command
                self._run_command(verb, argument, line_bytes)
        if self._busy:
            return
        # The time counts from the last complete command: a line that comes letter by letter gains none.
        if count and self._content is None:
            self._wait_for_command()
        if self._content is not None or not self._writing_paused:  # content is read on: it draws one reply, no more
            self._idle()

    def _after_others(self) -> None:
        self._busy = False
        if self._lost:
            if not self._closing:
                self._finish("", False)
        elif self._writing_paused:
            self._wait_for_command()  # until it takes its replies
        else:
            self._run()

    def _run_command(self, verb: bytes, argument: str | None, line_bytes: int) -> None:
        method = self._methods.get(verb)
        if method is None or argument is None or line_bytes > COMMAND_BYTES_MAX:
            method = self._method(verb, argument, line_bytes)
            if method is None:
                return
        self._carry_out(verb, method, argument)

    def _carry_out(self, verb: bytes, method: Callable[..., object], argument: Any) -> None:
        """Call a command's method; what it raises is answered."""
        try:
            method(self, argument)
        except CommandRefused as refused:
            self._error(refused.reply)
        except SessionOver:
            raise
        except Exception as error:
            self._failed(verb, error)

    # The commands (RFC 5321 §4.1.1).

    def smtp_STARTTLS(self, argument: str) -> None:
        layer = self._tls_layer(argument)
        self._lines.take_rest()  # what came with the command was said without TLS, by whomever
        self._unread = b""
        self._flush()
        if self.transport is not None:
            layer.take_over(self.transport)
            self.transport = layer
            self._fd = -1  # only the layer may write there

    def smtp_MAIL(self, argument: str) -> None:
        arguments = self._mail_arguments(argument)
        if arguments is None:
            return
        refusal = self._handler.mail_refusal()
        if refusal:
            self._refuse("mail", refusal)
            self._count_junk()
            return
        if self.session.user:
            self._ask_sender(arguments)
            return
        self._begin_transaction(arguments)
        self._replies.append(b"250 2.1.0 Ok\r\n")

    def smtp_RCPT(self, argument: str) -> None:
        envelope = self.envelope
        if envelope.mail_from is None:
            raise CommandRefused("503 5.5.1 Error: need MAIL command")
        envelope.recipients_refused = True
        path, dsn = parse_rcpt(argument, envelope.smtp_utf8, self.session.rights, self._takes_dsn)
        key = (path.local_part, canonical_domain(path.domain))
        seen = envelope.recipients_seen
        if key not in seen:
            if len(seen) >= self._settings.max_recipients:
                refusal = "452 4.5.3 Error: too many recipients"  # RFC 5321 §4.5.3.1.10
            elif self._handler.must_ask(path.domain):
                question = partial(self._handler.find_recipient, self.session, envelope, path.address)
                self._ask(question, partial(self._recipient_found, key, len(envelope.rcpt_tos), dsn), b"RCPT")
                return
            else:
                count = len(envelope.rcpt_tos)
                refusal = self._handler.take_recipient(self.session, envelope, path.address)
                if dsn is not NO_DSN and len(envelope.rcpt_tos) > count:
                    envelope.dsn[envelope.rcpt_tos[-1]] = dsn
            if refusal:
                self._recipient_refused(refusal, path.address)
                return
            seen.add(key)
        self._replies.append(b"250 2.1.5 Ok\r\n")

    def smtp_DATA(self, argument: str) -> None:
        self._check_data(argument)
        loan = self._loan
        loan.expected_bytes = self.envelope.size_declared_bytes
        if self._memory.try_take(loan, RESERVE_BYTES):
            self._begin_content(True)
        else:
            self._wait_for_room(RESERVE_BYTES, self._begin_content)

    def _begin_content(self, has_room: bool) -> None:
        if not has_room:
            self._refuse("data", "452 4.3.1 Error: insufficient memory, try again later")
            self._count_junk()
            return
        self._replies.append(b"354 End data with <CR><LF>.<CR><LF>\r\n")
        self._content_since = self.loop.time()
        self._start_wait(self._settings.data_timeout_s)
        self._content = content = ContentReader(self._settings.max_message_bytes, self.session.rights.loose_syntax)
        if self._lines.waiting_bytes:
            self._took_content(content, self._scanned(content.feed, self._lines.take_rest()))

    def smtp_BDAT(self, argument: str) -> None:
        chunks = self._chunks(argument)
        loan = self._loan
        if not chunks.forgotten and not loan.size_bytes:
            self._content_since = self.loop.time()
            loan.expected_bytes = self.envelope.size_declared_bytes
            if not self._memory.try_take(loan, RESERVE_BYTES):
                self._wait_for_room(RESERVE_BYTES, self._begin_chunk)
                return
        self._begin_chunk(True)

    def _begin_chunk(self, has_room: bool) -> None:
        """Take the chunk, which is under way already."""
        chunks = self.envelope.chunks
        assert chunks is not None
        if not has_room:
            chunks.forget()
        self._start_wait(self._settings.data_timeout_s)
        self._content = chunks
        self._took_content(chunks, self._scanned(chunks.feed, self._lines.take_rest()))

    def _take_content(self, count: int) -> None:
        content = self._content
        assert content is not None
        self._took_content(content, self._scanned(content.filled, count))

    def _scanned(self, scan: Callable[[_T], bool], what: _T) -> bool:
        """Let the scanner see what came; return whether the content is complete."""
        try:
            return scan(what)
        except BareOctet:
            self._refuse("data", BARE_OCTET, last=True)
            raise

    def _took_content(self, content: ContentReader | Chunks, complete: bool) -> None:
        """Account for what came. The timer runs for each block anew (RFC 5321 §4.5.3.2.5)."""
        if not content.forgotten:
            missing = content.size_bytes - self._loan.size_bytes
            if missing > 0:
                step = max(missing, min(RESERVE_BYTES, content.size_max_bytes - self._loan.size_bytes))
                if not self._memory.try_take(self._loan, step):
                    self._wait_for_more(content, complete, step)
                    return
        self._kept_content(content, complete)

    def _wait_for_more(self, content: ContentReader | Chunks, complete: bool, size_bytes: int) -> None:
        """What came of the content finds no room yet."""

        def go_on(has_room: bool) -> None:
            if not has_room:
                content.forget()
            self._kept_content(content, complete)

        self._wait_for_room(size_bytes, go_on)

    def _kept_content(self, content: ContentReader | Chunks, complete: bool) -> None:
        if content.forgotten:
            self._release()  # others may use it while the rest goes by
        if complete:
            if content.rest:
                self._lines.feed(content.rest + self._lines.take_rest())
            self._content = None
            if content is self.envelope.chunks:
                self._wait_for_command()
                if not self._is_whole(content):
                    return
            self._take_message(content)
            return
        self._start_wait(self._settings.data_timeout_s)
        if self._lines.waiting_bytes:  # it came while there was no room
            self._took_content(content, self._scanned(content.feed, self._lines.take_rest()))

    def _take_message(self, content: ContentReader | Chunks) -> None:
        """Hand the message over; the final dot is answered when the cluster has answered."""
        envelope = self.envelope
        if content.forgotten:
            self._release()
            self._refuse_forgotten(content)
            return
        envelope.content_blocks = content.take_blocks()
        envelope.content_ascii = content.ascii
        envelope.size_bytes = content.size_bytes
        self._commit(envelope)

    def _commit(self, envelope: Transaction) -> None:
        self._flush()  # the replies of this group do not wait for the commit
        commit_s = self._settings.commit_timeout_s + envelope.size_bytes // COMMIT_BYTES_PER_S
        self._start_wait(commit_s + OVERDUE_COMMIT_S)
        self._dot_at = monotonic()
        self._busy = self._handed_over = self._handing_over = True
        self._early_reply = None
        try:
            self._handler.commit(self, self.session, envelope)
        except Exception:
            log.exception("hand-over failed client=%s", self.session.client_host)
            # A 451 is right only while the message cannot be committed (RFC 5321 §4.2.5).
            self._early_reply = "" if envelope.handed_over else "451 4.3.0 Error: internal error, try again later"
        self._handing_over = False
        if self._early_reply is not None:
            self._busy = self._handed_over = False
            self._answer_dot(envelope, self._early_reply)

    def answer_message(self, envelope: Transaction, reply: str) -> None:
        """Answer the final dot, often in the middle of the cluster's work; "": nobody knows, and nothing is said.

        At once; but if the client has said more, with that.
        """
        if self._handing_over:
            self._early_reply = reply
            return
        if not self._handed_over or envelope is not self.envelope:
            return  # the session was abandoned meanwhile
        self._busy = self._handed_over = False
        try:
            self._answer_dot(envelope, reply)
            if self._lines.waiting_bytes or self._reading_paused or self._eof or self._host.draining or self._lost:
                self._busy = True
                self.loop.call_soon(self._after_others)
            else:
                self._flush()
                self._wait_for_command()
        except SessionOver as over:
            log.debug("session over client=%s reason=%r", self.session.client_host, over.reason or over.reply)
            self._finish(over.reply, False)
        except Exception:
            log.exception("session failed client=%s", self.session.client_host)
            self._finish("", False)

    def _answer_dot(self, envelope: Transaction, reply: str) -> None:
        self._release()
        if not reply:
            raise SessionOver(reason="outcome unknown")
        self._answer(envelope, reply, monotonic() - self._dot_at)


class FastSession(CommandSession, asyncio.BufferedProtocol):
    """The session as a protocol: a class of Python's own, which asyncio looks for, and others may derive from."""


FastSession._methods = methods_of(CommandSession, FastSession)
