"""Runs the filters of one SMTP session in order, and combines their verdicts.

A refusal or a discard ends the command; a quarantine does not. A filter that fails is closed, and opened again at the
next MAIL. Until then its `failure` setting holds: the transaction is deferred, or it continues without that filter.
"""

import asyncio
import dataclasses
import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

from smtpraft.config import SmtpSettings
from smtpraft.policy.filters.catalog import ConfiguredFilter
from smtpraft.policy.filters.frames import (
    FILTER_FAILED,
    DataStep,
    FilterEvent,
    MailChange,
    MailStep,
    RcptStep,
    StepResult,
)
from smtpraft.policy.filters.interface import (
    PASSED,
    ClientFacts,
    Decision,
    FilteredMail,
    FilterFailed,
    FilterSession,
    Ruling,
)
from smtpraft.policy.filters.results import kept_bytes, mark_copies, one_line, reply_line, take_trace_fields, validate

log = logging.getLogger("smtpraft.filters.chain")

ADDED_BYTES_MAX: Final = 16 * 1024  # beyond `smtp.max_message_bytes`, so that the largest message can get new fields
REPORT_S: Final = 0.1  # the parent learns of a step at most this late, which is well within its grace period
_TOO_LARGE: Final = Decision(Ruling.REFUSE, "552 5.3.4 Error: message size exceeds fixed limit after filtering")


class _Member:
    """One filter's part in a session."""

    def __init__(self, index: int, configured: ConfiguredFilter) -> None:
        self.index = index
        self.configured = configured
        self.session: FilterSession | None = None
        self.closed: FilterSession | None = None
        """The session before the current one."""
        self.standing = ("connect", PASSED)
        """A step and its decision, if `connect` or `hello` did not pass. It holds for every transaction."""
        self.in_transaction = False

    def is_open(self) -> bool:
        return self.session is not None

    def close(self) -> None:
        session, self.session = self.session, None
        self.closed = session or self.closed
        self.standing, self.in_transaction = ("connect", PASSED), False
        try:
            if session is not None:
                session.close()
        except Exception:
            log.exception("filter was not closed filter=%r", self.configured.entry.use)


def _checks_hello(session: FilterSession) -> bool:
    """True if the filter has a `hello` of its own. An empty step would still cost its timer."""
    return type(session).hello is not FilterSession.hello


class SessionFilters:
    """The filters of one connection."""

    def __init__(
        self,
        catalog: Sequence[ConfiguredFilter],
        settings: SmtpSettings,
        client: ClientFacts,
        running: Callable[[int], None],
    ) -> None:
        """`running` tells the parent which filter is at work."""
        self._members = [_Member(index, each) for index, each in enumerate(catalog)]
        self._settings = settings
        self._client = client
        self._running = running
        self._loop = asyncio.get_running_loop()
        self._timeout: asyncio.Timeout | None = None
        self._reported_at = 0.0
        self._mail = FilteredMail("", "")
        self._events: list[FilterEvent] = []
        self._refusal = ""  # of the current command
        self._has_failed = self._is_discarded = False  # of the current transaction
        self._held = ""

    async def mail(self, step: MailStep) -> StepResult:
        """Begin a transaction."""
        self._has_failed = self._is_discarded = False
        self._held = ""
        self._begin_command()
        self._mail = mail = FilteredMail(step.id, step.sender, step.options)
        if step.client != self._client:
            self.close()
            self._client = step.client
        for member in self._members:
            if member.in_transaction:
                await self._abort(member)
        for member in self._members:
            if self._is_decided():
                break
            applies = member.configured.entry.applies_to(step.client.is_stranger, step.client.server_port)
            if applies and member.index not in step.skipped and (session := await self._opened(member)):
                member.in_transaction = True
                decision = await self._run(member, "mail", partial(session.mail, mail))
                member.in_transaction &= decision.ruling is not Ruling.REFUSE
        return self._result(step.session)

    async def rcpt(self, step: RcptStep) -> StepResult:
        """Check a recipient."""
        self._begin_command()
        for member in self._members:
            if member.session and member.in_transaction and member.index not in step.skipped and not self._is_decided():
                await self._run(member, "rcpt", partial(member.session.rcpt, self._mail, step.address, step.options))
        if not self._refusal:
            self._mail.recipients.append(step.address)
        return self._result(step.session)

    async def message(self, step: DataStep, content: bytes) -> tuple[StepResult, bytes]:
        """Check the message. Also return its new beginning, to which `MailChange.kept_bytes` refers."""
        self._begin_command()
        mail = self._mail
        mail.recipients, mail.content, mail.sender_checks = list(step.recipients), content, step.sender_checks
        if step.trace_field:
            mail.prepend_trace(step.trace_field)
        shown, envelope = mail.content, (mail.sender, step.recipients)
        for member in self._members:
            if member.session and member.in_transaction and member.index not in step.skipped and not self._is_decided():
                member.in_transaction = False
                await self._check_message(member, member.session)
        mail = self._mail  # a failure replaces it
        change, head = None, b""
        if not self._is_decided() and (mail.content is not shown or (mail.sender, mail.recipients) != envelope):
            fields = take_trace_fields(mail)
            kept = kept_bytes(content, mail.content)
            head = mail.content[: len(mail.content) - kept]
            is_ascii = fields.isascii() and mail.content.isascii()
            options = {each: mail.added_options[each] for each in mail.recipients if each in mail.added_options}
            change = MailChange(mail.sender, mail.recipients, kept, is_ascii, fields, options)
        mail.content = b""
        return self._result(step.session, change), head

    def close(self) -> None:
        """End the session for all filters."""
        for member in self._members:
            member.close()

    def _begin_command(self) -> None:
        self._events = []
        self._refusal = FILTER_FAILED if self._has_failed else ""
        self._reported_at = self._loop.time()

    def _is_decided(self) -> bool:
        return self._is_discarded or self._refusal != ""

    def _result(self, session: int, change: MailChange | None = None) -> StepResult:
        is_listed = self._mail.is_listed
        return StepResult(session, self._refusal, self._events, self._is_discarded, self._held, change, is_listed)

    async def _opened(self, member: _Member) -> FilterSession | None:
        """Return a filter's session, after `connect` and `hello` if it is new; None if it must not be given MAIL."""

        async def connect() -> Decision:
            self._report(member, is_urgent=not member.configured.is_created)
            progress = partial(self._progress, member)
            member.session = member.configured.instance().open(self._client, progress)
            if member.closed is not None:
                member.session.inherit(member.closed)
            return await member.session.connect()

        def hello() -> Awaitable[Decision]:
            assert member.session is not None
            return member.session.hello()

        if member.is_open():
            self._record(member, *member.standing)
        else:
            member.standing = ("connect", await self._run(member, "connect", connect))
            if member.session is not None and _checks_hello(member.session) and not self._is_decided():
                decision = await self._run(member, "hello", hello)
                if decision.ruling is not Ruling.PASS:
                    member.standing = ("hello", decision)
        return None if self._is_decided() else member.session

    async def _abort(self, member: _Member) -> None:
        assert member.session is not None
        member.in_transaction = False
        try:
            self._report(member)
            async with asyncio.timeout(self._settings.filter_timeout_s):
                await member.session.abort()
        except Exception, SystemExit:
            member.close()  # no message depends on it; a milter may have closed an idle connection

    async def _check_message(self, member: _Member, session: FilterSession) -> None:
        mail = self._mail
        before = dataclasses.replace(mail, recipients=list(mail.recipients), trace_fields=list(mail.trace_fields))

        async def message() -> Decision:
            decision = await session.message(mail)
            if decision.ruling in (Ruling.REFUSE, Ruling.DISCARD):
                return decision
            validate(mail, before)
            mark_copies(mail, before)
            if not mail.recipients:
                return Decision(Ruling.DISCARD, "no recipient is left")
            return _TOO_LARGE if len(mail.content) > self._settings.max_message_bytes + ADDED_BYTES_MAX else decision

        decision = await self._run(member, "message", message)
        if member.session is None:
            self._mail = before  # a copy, which a task that the filter has left behind cannot change
        elif decision.ruling is Ruling.PASS:
            is_same = (mail.sender, mail.recipients, mail.content) == (before.sender, before.recipients, before.content)
            self._events.append(FilterEvent(member.index, "message", "pass" if is_same else "change"))

    async def _run(self, member: _Member, step: str, call: Callable[[], Awaitable[Decision]]) -> Decision:
        """Run one step within its time limit, and record its decision. If it fails, the result is `PASSED`."""
        self._report(member)
        timeout = self._timeout = asyncio.timeout(self._settings.filter_timeout_s)
        try:
            async with timeout:
                decision = await call()
            if timeout.expired():
                raise TimeoutError  # the filter has swallowed its cancellation
            if decision.ruling is Ruling.REFUSE:
                decision = Decision(Ruling.REFUSE, reply_line(decision.text))
        except BaseException as error:
            task = asyncio.current_task()
            if isinstance(error, GeneratorExit) or (task is not None and task.cancelling()):
                raise  # the session has ended
            self._fail(member, step, self._reason(member, error, is_late=timeout.expired()))
            return PASSED
        finally:
            self._timeout = None
        self._record(member, step, decision)
        return decision

    def _reason(self, member: _Member, error: BaseException, *, is_late: bool) -> str:
        if is_late:
            return f"it did not finish within smtp.filter_timeout_s, {self._settings.filter_timeout_s:g} s"
        if isinstance(error, FilterFailed):
            return str(error)
        log.error("filter raised an exception filter=%r", member.configured.entry.use, exc_info=error)
        return f"it raised {type(error).__name__}"

    def _fail(self, member: _Member, step: str, reason: str) -> None:
        member.close()
        self._events.append(FilterEvent(member.index, step, "fail", one_line(reason)))
        if not member.configured.entry.is_optional:
            self._has_failed = True
            self._refusal = FILTER_FAILED

    def _record(self, member: _Member, step: str, decision: Decision) -> None:
        if decision.ruling is Ruling.PASS:
            return
        verdict = decision.ruling.value
        if decision.ruling is Ruling.REFUSE:
            self._refusal = decision.text
            verdict = "defer" if decision.text.startswith("4") else verdict
        self._is_discarded |= decision.ruling is Ruling.DISCARD
        if decision.ruling is Ruling.QUARANTINE and not self._held:
            self._held = one_line(f"quarantined by {member.configured.entry.use}: {decision.text}")
        self._events.append(FilterEvent(member.index, step, verdict, one_line(decision.text)))

    def _progress(self, member: _Member) -> None:
        if self._timeout is not None and not self._timeout.expired():
            self._timeout.reschedule(self._loop.time() + self._settings.filter_timeout_s)
        self._report(member, is_urgent=True)

    def _report(self, member: _Member, *, is_urgent: bool = False) -> None:
        """Tell the parent that a filter is at work. Each report wakes the parent, so quick steps go unreported."""
        now = self._loop.time()
        if is_urgent or now - self._reported_at > REPORT_S:
            self._reported_at = now
            self._running(member.index)
