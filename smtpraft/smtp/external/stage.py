"""The check that passes MAIL, RCPT and the message to the filter process, and applies the result to the transaction.

If the process is lost, the filter that was at work on a transaction has failed it. Every other transaction is repeated
in a new process, from its MAIL on, and so is one whose failed filter has `failure = "accept"`, without that filter.

Invariant: a message passes only with a result from the filter process, or if all of its filters may be skipped.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from smtpraft.config import SmtpSettings, configured_filters
from smtpraft.features import Feature
from smtpraft.filters.frames import FILTER_FAILED, DataStep, FilterEvent, MailChange, MailStep, RcptStep, StepResult
from smtpraft.filters.interface import ClientFacts
from smtpraft.mail.mailbox import canonical_domain, split
from smtpraft.recipients.result import RecipientAnswer
from smtpraft.smtp.checks.chain import EXTERNAL_COMMAND_S, EXTERNAL_MESSAGE_S, PASS, STAGE_S, SmtpCheck, Verdict
from smtpraft.smtp.command import NO_DSN, AddressError, MailArguments, parse_path
from smtpraft.smtp.external.process import FilterLink, FilterProcess, ProcessLost
from smtpraft.smtp.services import Services
from smtpraft.smtp.state import ENVELOPE_BYTES_MAX, Client, Transaction, stored_bytes
from smtpraft.smtp.statistics import SmtpStatistics

log = logging.getLogger(__name__)

ATTEMPTS_MAX: Final = 4  # processes that one command may outlive
CANNOT_HOLD: Final = "451 4.7.1 Error: the message cannot be quarantined now, try again later"
_LOOKUPS_PER_PASS: Final = 32


class TransactionHandler(Protocol):
    """The methods of `MailHandler` that this check calls."""

    next_trace: Callable[[], str]

    def complete(self, client: Client, envelope: Transaction) -> None: ...
    def needs_lookup(self, domain: str) -> bool: ...
    def find_recipient(
        self, client: Client, envelope: Transaction, address: str, done: Callable[[RecipientAnswer], None]
    ) -> None: ...
    def add_recipient(self, envelope: Transaction, address: str, found: RecipientAnswer | None) -> None: ...


class _BadEnvelope(Exception):
    """The envelope that the filters have left cannot be used."""


class _Conversation:
    """One SMTP session as the filter process knows it, with what is needed to repeat its current transaction."""

    def __init__(self, process: FilterProcess, facts: ClientFacts) -> None:
        self.facts = facts
        self.link: FilterLink | None = None
        self.number = 0
        self._process = process
        self.begin("", "", [])

    def begin(self, trace: str, sender: str, options: list[str]) -> None:
        self.trace, self.sender, self.options = trace, sender, options
        self.recipients: dict[str, list[str]] = {}
        """The addresses that passed, as written, with their parameters."""
        self.skipped: list[int] = []
        self.is_discarded = False
        self.held = ""
        """Kept here too, so that a discard or a quarantine outlasts the process."""
        self.refused_by = ""
        """The filter that last refused, deferred or discarded something in this transaction."""
        self.outcome: str | None = None
        """If set, the verdict on all further commands of the transaction: the process is not asked again."""

    def open(self) -> FilterLink:
        self.close()
        link, self.number = self._process.open_session()
        self.link = link
        return link

    def close(self) -> None:
        if self.link is not None:
            self._process.close_session(self.link, self.number)
            self.link = None

    def mail_step(self) -> MailStep:
        return MailStep(self.number, self.facts, self.trace, self.sender, self.options, self.skipped)


_Command = Callable[[_Conversation], MailStep | RcptStep | DataStep]


class ExternalFilters(SmtpCheck):
    """All filters of the filter process, as one check."""

    is_external = True

    def __init__(
        self,
        settings: SmtpSettings,
        services: Services,
        statistics: SmtpStatistics,
        process: FilterProcess,
        handler: TransactionHandler,
    ) -> None:
        super().__init__(settings, services, None)
        self._statistics = statistics
        self._process = process
        self._handler = handler
        self._entries = [entry for _, entry in configured_filters(settings)]

    def applies_to(self, client: Client) -> bool:
        return any(entry.applies_to(not client.rights.relay) for entry in self._entries)

    def rule(self, client: Client) -> str:
        """Return the name of the filter that refused the client's last command."""
        conversation = client.filtering
        return (isinstance(conversation, _Conversation) and conversation.refused_by) or "filters"

    def mail(self, client: Client, envelope: Transaction, arguments: MailArguments) -> Verdict:
        facts = self._facts_of(client)
        conversation = client.filtering
        if not isinstance(conversation, _Conversation) or conversation.facts != facts:
            client.end_filtering()
            client.filtering = conversation = _Conversation(self._process, facts)
        envelope.trace = self._handler.next_trace()
        conversation.begin(envelope.trace, arguments.path.address, arguments.options)
        return self._mail(conversation, envelope)

    async def _mail(self, conversation: _Conversation, envelope: Transaction) -> str:
        result, _ = await self._ask(conversation, "mail", _Conversation.mail_step)
        envelope.spf_passed = result.spf_passed
        return result.refusal

    async def rcpt(self, client: Client, envelope: Transaction, address: str) -> str:
        conversation, options = _conversation_of(client), envelope.rcpt_options
        result, _ = await self._ask(conversation, "rcpt", lambda c: RcptStep(c.number, address, options))
        if not result.refusal:
            conversation.recipients[address] = options
        return result.refusal

    async def message(self, client: Client, envelope: Transaction) -> str:
        conversation = _conversation_of(client)
        if any(milter.applies_to(conversation.facts.is_stranger) for milter in self.settings.milters):
            self._handler.complete(client, envelope)
        given = [address for address in conversation.recipients if _key(address) in envelope.recipients_seen]
        result, head = await self._ask(
            conversation, "message", lambda c: DataStep(c.number, given), envelope.content_blocks
        )
        if result.refusal:
            return result.refusal
        envelope.is_discarded, envelope.held = conversation.is_discarded, conversation.held
        if envelope.held and not envelope.is_discarded and self.services.level() < Feature.QUARANTINE:
            log.warning("quarantine needs all nodes at level 3, so the message is deferred trace=%s", envelope.trace)
            return CANNOT_HOLD
        if (change := result.change) is None:
            return PASS
        _change_content(envelope, head, change)
        try:
            if (change.sender, change.recipients) != (envelope.mail_from, given):
                async with asyncio.timeout(STAGE_S):
                    await self._change_envelope(client, envelope, given, change)
        except (_BadEnvelope, TimeoutError) as error:
            reason = str(error) or "the recipients were not looked up in time"
            log.error("filters left an unusable envelope trace=%s reason=%r", envelope.trace, reason)
            return FILTER_FAILED
        return PASS

    def _facts_of(self, client: Client) -> ClientFacts:
        version, _, cipher = client.tls.partition(" ")
        peer, local = (each if isinstance(each, tuple) else ("", 0) for each in (client.peer, client.local))
        return ClientFacts(
            address="" if client.client_host == "unknown" else client.client_host.removeprefix("IPv6:"),
            port=peer[1],
            helo=client.host_name or "",
            is_extended=client.extended_smtp,
            is_stranger=not client.rights.relay,
            user=client.user,
            auth_mechanism=client.mechanism if client.user else "",
            tls_version=version,
            tls_cipher=cipher,
            hostname=self.settings.hostname,
            server_address=local[0],
            server_port=local[1],
        )

    # Asking the filter process.

    async def _ask(
        self, conversation: _Conversation, step: str, command: _Command, content: Sequence[bytes] = ()
    ) -> tuple[StepResult, list[bytes]]:
        """Return the result of a command, and the new beginning of the content."""
        limit_s = EXTERNAL_MESSAGE_S if step == "message" else EXTERNAL_COMMAND_S
        attempts = 0
        try:
            async with asyncio.timeout(limit_s):
                while conversation.outcome is None:
                    attempts += 1
                    try:
                        return await self._attempt(conversation, step, command, content)
                    except ProcessLost as lost:
                        if lost.index is not None:
                            self._fail(conversation, step, [lost.index], str(lost))
                        elif attempts >= ATTEMPTS_MAX:
                            self._fail(conversation, step, self._remaining(conversation), str(lost))
        except TimeoutError:
            conversation.close()
            self._fail(conversation, step, self._remaining(conversation), f"the filters took more than {limit_s:g} s")
        assert conversation.outcome is not None
        return StepResult(conversation.number, conversation.outcome), []

    async def _attempt(
        self, conversation: _Conversation, step: str, command: _Command, content: Sequence[bytes]
    ) -> tuple[StepResult, list[bytes]]:
        link = conversation.link
        if link is None or link.lost:
            link = conversation.open()
            if not link.ready.done():
                await asyncio.shield(link.ready)
            if step != "mail" and (refused := await self._repeat(conversation, link)):
                conversation.outcome = FILTER_FAILED  # a reply that the client already has cannot be taken back
                self._record(conversation, refused.events)
                return StepResult(conversation.number, FILTER_FAILED), []
        value = command(conversation)
        result, head = await link.ask(value, content)
        self._record(conversation, result.events, value.address if isinstance(value, RcptStep) else "")
        if not result.refusal:
            conversation.is_discarded |= result.is_discarded
            conversation.held = conversation.held or result.held
        return result, head

    async def _repeat(self, conversation: _Conversation, link: FilterLink) -> StepResult | None:
        """Repeat the transaction so far in a new process. Return the result of a step that is refused this time."""
        steps: list[MailStep | RcptStep] = [conversation.mail_step()]
        steps += [RcptStep(conversation.number, *each) for each in conversation.recipients.items()]
        for step in steps:
            result, _ = await link.ask(step)
            if result.refusal:
                return result
            self._record(conversation, [event for event in result.events if event.verdict == "fail"])
        return None

    def _remaining(self, conversation: _Conversation) -> list[int]:
        """Return the indexes of the filters that still check this transaction."""
        return [
            index
            for index, entry in enumerate(self._entries)
            if entry.applies_to(conversation.facts.is_stranger) and index not in conversation.skipped
        ]

    def _fail(self, conversation: _Conversation, step: str, indexes: list[int], reason: str) -> None:
        self._record(conversation, [FilterEvent(index, step, "fail", reason) for index in indexes])
        if conversation.outcome is None and not self._remaining(conversation):
            conversation.outcome = PASS

    def _record(self, conversation: _Conversation, events: Sequence[FilterEvent], recipient: str = "") -> None:
        """Log and count verdicts. After a failure, the filter is skipped or the transaction is deferred."""
        for event in events:
            name = self._entries[event.index].use
            if event.verdict == "fail" and self._entries[event.index].is_optional:
                conversation.skipped.append(event.index)
            elif event.verdict == "fail":
                conversation.outcome, conversation.refused_by = FILTER_FAILED, name
            elif event.verdict in ("defer", "refuse", "discard"):
                conversation.refused_by = name
            self._process.record(event, conversation.facts)
            self._statistics.filter_verdicts[name, event.step, event.verdict] += 1
            log.log(
                logging.ERROR if event.verdict == "fail" else logging.INFO,
                "filtered filter=%r step=%s verdict=%s trace=%s client=%s sender=%r%s%s",
                name,
                event.step,
                event.verdict,
                conversation.trace,
                conversation.facts.address,
                conversation.sender,
                f" recipient={recipient!r}" if recipient else "",
                f" reason={event.text!r}" if event.text else "",
            )

    # Applying the changes.

    async def _change_envelope(
        self, client: Client, envelope: Transaction, given: list[str], change: MailChange
    ) -> None:
        """Build the envelope anew. All recipients are looked up again, because the result depends on the sender."""
        if change.sender != envelope.mail_from:
            envelope.mail_from = change.sender and _parsed(change.sender, needs_domain=True)
        known = set(given)
        envelope.rcpt_tos, envelope.originals, envelope.sender_outside = [], {}, ""
        size_bytes = 0
        for count, written in enumerate(change.recipients, 1):
            address = written if written in known else _parsed(written, needs_domain=False)
            found = await self._find(client, envelope, address)
            if found is not None and found.refusal:
                raise _BadEnvelope(f"the recipient {address} is refused: {found.refusal}")
            size_bytes += stored_bytes(address, NO_DSN, found)
            self._handler.add_recipient(envelope, address, found)
            if not count % _LOOKUPS_PER_PASS:
                await asyncio.sleep(0)
        envelope.rcpt_tos = list(dict.fromkeys(envelope.rcpt_tos))
        size_bytes += sum(len("".join(envelope.dsn.get(each, NO_DSN)).encode()) for each in envelope.rcpt_tos)
        if size_bytes > ENVELOPE_BYTES_MAX:
            raise _BadEnvelope("the recipients do not fit into one message")
        envelope.smtp_utf8 |= not "".join((envelope.mail_from or "", *envelope.rcpt_tos)).isascii()

    async def _find(self, client: Client, envelope: Transaction, address: str) -> RecipientAnswer | None:
        if not self._handler.needs_lookup(split(address)[1]):
            return None
        future: asyncio.Future[RecipientAnswer] = asyncio.get_running_loop().create_future()

        def found(answer: RecipientAnswer) -> None:
            if not future.done():
                future.set_result(answer)

        self._handler.find_recipient(client, envelope, address, found)
        return await future


def _conversation_of(client: Client) -> _Conversation:
    assert isinstance(client.filtering, _Conversation), "MAIL has passed"
    return client.filtering


def _key(address: str) -> tuple[str, str]:
    local_part, domain = split(address)
    return local_part, canonical_domain(domain)


def _parsed(text: str, *, needs_domain: bool) -> str:
    """Return an address that a filter wrote, with or without angle brackets, if a client could have given it."""
    try:
        path, rest = parse_path(text if text.startswith("<") else f"<{text}>")
    except AddressError as error:
        raise _BadEnvelope(f"{text}: {error}") from None
    if rest or not path.local_part or (needs_domain and not path.domain):
        raise _BadEnvelope(f"{text}: bad address syntax")
    return path.address


def _change_content(envelope: Transaction, head: list[bytes], change: MailChange) -> None:
    kept: list[bytes] = []
    missing = change.kept_bytes
    for block in reversed(envelope.content_blocks):
        if missing and block:
            kept.append(block[-missing:])
            missing -= len(kept[-1])
    assert not missing, "the process has this content"
    envelope.content_blocks = [*head, *reversed(kept)]
    envelope.trace_fields = change.trace_fields
    envelope.size_bytes = sum(map(len, envelope.content_blocks))
    envelope.content_ascii = change.is_ascii
