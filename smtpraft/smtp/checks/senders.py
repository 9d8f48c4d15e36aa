"""The check of `smtp.sender_checks`: SPF, DKIM and DMARC, in the session's process. Imported only if that is set.

With cached DNS answers, the session does not wait for an ordinary message. Nothing runs between two commands, so the
check's task ends with its command, or with the session. To operators, the check is the filter `sender_checks`: it has
a filter's log line, counters and time limit, and an exception in it defers the one message.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from smtpraft.config import SENDER_CHECKS_FILTER, SmtpSettings
from smtpraft.policy.filters.frames import FILTER_FAILED
from smtpraft.policy.filters.senders.checks import SenderChecks, SenderDns, SenderFacts
from smtpraft.protocols.mail.header import section_of
from smtpraft.runtime.pace import Pacer
from smtpraft.runtime.turns import LoopBudget
from smtpraft.smtp.checks.chain import PASS, SmtpCheck, Verdict
from smtpraft.smtp.checks.verdicts import record_verdict
from smtpraft.smtp.command import MailArguments
from smtpraft.smtp.services import Services
from smtpraft.smtp.state import Client, Transaction
from smtpraft.smtp.statistics import SmtpStatistics

log = logging.getLogger("smtpraft.filters.chain")

_NAME: Final = SENDER_CHECKS_FILTER.use


class SenderFilter(SmtpCheck):
    """Adds our `Authentication-Results:` to a stranger's message, and removes forged ones. It refuses nothing."""

    is_external = True

    def __init__(
        self,
        settings: SmtpSettings,
        services: Services,
        statistics: SmtpStatistics,
        dns: SenderDns,
        turns: LoopBudget,
        next_trace: Callable[[], str],
    ) -> None:
        super().__init__(settings, services, None)
        ids = (settings.authserv_id, *settings.local_domains, settings.hostname)
        self._checks = SenderChecks(ids, dns, step_s=settings.filter_timeout_s)
        self._statistics = statistics
        self._turns = turns
        self._next_trace = next_trace

    def applies_to(self, client: Client) -> bool:
        return not client.rights.relay

    def rule(self, client: Client) -> str:
        return _NAME

    def mail(self, client: Client, envelope: Transaction, arguments: MailArguments) -> Verdict:
        envelope.trace = self._next_trace()
        if not self.settings.greylist_s or _NAME in envelope.skips:
            return PASS
        checking = self._mail(envelope, _facts_of(client, arguments.path.address))
        return asyncio.create_task(checking, name="sender-checks", eager_start=True)

    async def _mail(self, envelope: Transaction, facts: SenderFacts) -> str:
        """Evaluate SPF now, because a sender that passes is exempt from the greylist."""
        try:
            envelope.spf_passed = await self._checks.passes_spf(facts, self._pace())
        except Exception as error:
            return self._failed("mail", envelope, facts, error)
        return PASS

    def message(self, client: Client, envelope: Transaction) -> Verdict:
        if envelope.is_discarded or not envelope.rcpt_tos:
            return PASS
        checking = self._message(envelope, _facts_of(client, envelope.written_sender))
        return asyncio.create_task(checking, name="sender-checks", eager_start=True)

    async def _message(self, envelope: Transaction, facts: SenderFacts) -> str:
        checks, written = self._checks, envelope.content_blocks
        try:
            if _NAME in envelope.skips:
                blocks = await checks.remove_forged(written, self._pace())
            else:
                results, field, blocks = await checks.judge(facts, written, self._pace(), envelope.spf_passed)
                envelope.sender_checks, envelope.trace_fields = results, field
                envelope.spf, envelope.dmarc = results.spf, results.failed_policy
                envelope.sender_results = results.summary
        except Exception as error:
            return self._failed("message", envelope, facts, error)
        if blocks is not written:
            envelope.written_header = section_of(written) if self.settings.rules else b""
            envelope.content_blocks, envelope.size_bytes = blocks, sum(map(len, blocks))
        verdict = "change" if envelope.trace_fields or blocks is not written else "pass"
        record_verdict(self._statistics, (_NAME, "message", verdict), (envelope.trace, facts.address, facts.sender))
        return PASS

    def _pace(self) -> Pacer:
        return Pacer(self._turns, self.settings.filter_timeout_s)

    def _failed(self, step: str, envelope: Transaction, facts: SenderFacts, error: Exception) -> str:
        if isinstance(error, TimeoutError):
            reason = f"it did not finish within smtp.filter_timeout_s, {self.settings.filter_timeout_s:g} s"
        else:
            log.error("filter raised an exception filter=%r", _NAME, exc_info=error)
            reason = f"it raised {type(error).__name__}"
        error.__traceback__ = None  # its frames hold the failed task, and that cycle would hold the message
        mail = (envelope.trace, facts.address, facts.sender)
        record_verdict(self._statistics, (_NAME, step, "fail"), mail, reason=reason)
        return FILTER_FAILED


def _facts_of(client: Client, sender: str) -> SenderFacts:
    return SenderFacts("" if client.address is None else client.bare_host, client.host_name or "", sender)
