"""The state machine's mutable form of a queued message, and how delivery results change it. No SQL and no clock."""

from collections.abc import Collection, Sequence
from typing import Final

import msgspec

from smtpraft.protocols.mail.benchdomain import is_bench_address
from smtpraft.spool.commands import (
    FLAG_8BITMIME,
    FLAG_BOUNCE,
    FLAG_DOUBLE_BOUNCE,
    FLAG_EXTRAS,
    FLAG_LOOP,
    FLAG_NO_REPLY,
    FLAG_OWN,
    FLAG_POSTED,
    FLAG_REDUCED,
    FLAG_ROUTINE,
    FLAG_SILENCED,
    FLAG_SMTPUTF8,
    FLAG_WARNED,
    REPLY_CHARS_MAX,
    STATES,
    AcceptHeader,
    AcceptMoreHeader,
    FullAcceptHeader,
    MarkedAcceptHeader,
    OutcomeHeader,
    PostedAcceptHeader,
    ResultHeader,
    VerdictResultHeader,
    message_flags,
)
from smtpraft.spool.ends import SUPPRESSED_REPLY, End
from smtpraft.spool.kept import NO_DOMAIN_STATUSES, NO_MAILBOX_STATUSES, Custody
from smtpraft.spool.types import (
    LOOP_STATUS,
    ORDINAL_BITS,
    QUARANTINE_STATUS,
    BodyPart,
    DsnRequest,
    Forwarded,
    Loss,
    MessageInfo,
    Provenance,
    Recipient,
    RecipientState,
    has_quarantine_mark,
    id_of_number,
)
from smtpraft.types import NodeId

HELD_AS_POISON: Final = 2
HELD_AS_NOTIFYING: Final = 3
HELD_AS_KEPT: Final = 4

_GIVEN_UP: Final = (RecipientState.FAILED, RecipientState.EXPIRED)
_WITH_RESULT: Final = (*_GIVEN_UP, RecipientState.DELIVERED)
_NOT_REACHED: Final = (*_GIVEN_UP, RecipientState.DELETED)


class Extras(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The fields that only few messages have, as table `extras` stores them."""

    dsn: DsnRequest | None
    forwarded: Forwarded | None
    custody: Custody | None = None
    provenance: Provenance | None = None


class QueuedMessage(msgspec.Struct, gc=False):
    """A message in the queue. The fields up to `auth` are the columns of table `messages`, in the same order."""

    number: int
    owner: NodeId
    epoch: int
    held: int
    """0: not held. 1: held by an operator or a filter. `HELD_AS_POISON`: its owner could not process it.

    For `HELD_AS_NOTIFYING` and `HELD_AS_KEPT`, see `kept`.
    """
    due_ms: int
    """The cluster time of the earliest next attempt; 0 if a recipient is due immediately."""
    flags: int
    accepted_ms: int
    size_bytes: int
    body_offset: int
    body_bytes: int
    accepted_by: NodeId
    sender: str
    client_host: str
    helo: str
    auth: str
    recipients: list[Recipient]
    open_count: int
    """The number of recipients that are not in a final state."""
    chunks: tuple[BodyPart, ...] = ()
    stored: bool = False
    """True if the database has a row for the message, possibly without this batch's changes."""
    dsn: DsnRequest | None = None
    """`dsn` and `forwarded` are immutable. They are stored in table `extras` if `FLAG_EXTRAS` is set."""
    forwarded: Forwarded | None = None
    custody: Custody | None = None
    """Stored with those two; see `change_custody`."""
    provenance: Provenance | None = None
    """Immutable, and stored with them too."""

    def info(self) -> MessageInfo:
        """Return an immutable `MessageInfo` of the message's current state."""
        number = self.number
        flags = self.flags
        return MessageInfo(
            id_of_number(number),
            self.owner,
            self.epoch,
            self.sender,
            tuple(self.recipients),
            self.size_bytes,
            self.accepted_ms,
            self.held != 0,
            flags & FLAG_BOUNCE != 0,
            flags & FLAG_SMTPUTF8 != 0,
            flags & FLAG_8BITMIME != 0,
            self.accepted_by,
            self.client_host,
            self.helo,
            self.auth,
            self.parts,
            self.dsn,
            flags & FLAG_WARNED != 0,
            self.forwarded,
            flags & FLAG_DOUBLE_BOUNCE != 0,
            self.held == HELD_AS_POISON,
            self.held == HELD_AS_KEPT,
            flags & FLAG_OWN != 0,
            0 if self.custody is None else self.custody.released_ms,
            self.provenance,
            flags & FLAG_POSTED != 0,
        )

    @classmethod
    def accepted(
        cls, header: AcceptHeader, node: NodeId, index: int, now_ms: int, body_offset: int, body_bytes: int
    ) -> QueuedMessage:
        """Return the message for an ACCEPT command at `index` that `node` proposed. The caller adds any chunks."""
        addresses = header.recipients
        if len(addresses) == 1:  # nearly all messages
            recipients = [Recipient(0, addresses[0])]
        else:
            recipients = [Recipient(ordinal, address) for ordinal, address in enumerate(addresses)]
        message = cls(
            index << ORDINAL_BITS,
            node,
            index,
            0,
            0,
            message_flags(header.flags),
            now_ms,
            body_bytes,
            body_offset,
            body_bytes,
            node,
            header.sender,
            header.client_host,
            header.helo,
            header.auth,
            recipients,
            len(recipients),
        )
        if isinstance(header, AcceptMoreHeader):
            message.dsn = header.dsn
            message.forwarded = header.forwarded
            is_full = isinstance(header, FullAcceptHeader)
            if not is_full or header.dsn is not None or header.forwarded is not None:
                message.flags |= FLAG_EXTRAS
            if isinstance(header, MarkedAcceptHeader) and header.provenance is not None:
                message.provenance = header.provenance
                message.flags |= FLAG_EXTRAS
            if isinstance(header, PostedAcceptHeader) and header.is_posted:
                message.flags |= FLAG_POSTED
            if isinstance(header, FullAcceptHeader) and header.reason:
                message.held = 1
                message.note(QUARANTINE_STATUS, header.reason, now_ms)
        return message

    @classmethod
    def bounce(
        cls, number: int, *, owner: NodeId, to: Sequence[str], flags: int, now_ms: int, offset: int, size_bytes: int
    ) -> QueuedMessage:
        """Return a delivery status notification whose body is at `offset` of an OUTCOMES command from `owner`."""
        return cls(
            number=number,
            owner=owner,
            epoch=number >> ORDINAL_BITS,
            held=0,
            due_ms=0,
            flags=flags,
            accepted_ms=now_ms,
            size_bytes=size_bytes,
            body_offset=offset,
            body_bytes=size_bytes,
            accepted_by=owner,
            sender="",
            client_host="",
            helo="",
            auth="",
            recipients=[Recipient(ordinal, address) for ordinal, address in enumerate(to)],
            open_count=len(to),
        )

    @property
    def parts(self) -> tuple[BodyPart, ...]:
        """The locations of the body's parts, in order."""
        if self.chunks and not self.body_bytes:
            return self.chunks
        return (*self.chunks, BodyPart(self.number, self.body_offset, self.body_bytes))

    @property
    def index(self) -> int:
        """The index of the log entry that queued the message. It contains the body, or the body's last part."""
        return self.number >> ORDINAL_BITS

    @property
    def is_quarantined(self) -> bool:
        """True if the message is held because a filter said so at its acceptance."""
        return self.held != 0 and has_quarantine_mark(self.recipients)

    @property
    def copies(self) -> frozenset[int]:
        """The ordinals of the recipients that are known to be hidden copies."""
        return frozenset(() if self.provenance is None else self.provenance.copies)

    @property
    def has_failed_for_all(self) -> bool:
        """True if every recipient has failed, expired or was deleted. Hidden copies do not count."""
        copies = self.copies
        return all(each.state in _NOT_REACHED or each.ordinal in copies for each in self.recipients)

    def open_among(self, ordinals: Collection[int]) -> list[int]:
        """Return those of `ordinals` whose recipients exist and still wait, in order, and each once."""
        named = set(ordinals)
        return [each.ordinal for each in self.recipients if each.ordinal in named and not each.state.final]

    def delete_recipients(self, ordinals: Sequence[int], now_ms: int) -> list[Recipient]:
        """Mark these open recipients as deleted, and return them."""
        changed = []
        for ordinal in ordinals:
            before = self.recipients[ordinal]
            self.recipients[ordinal] = Recipient(
                ordinal, before.address, RecipientState.DELETED, before.attempts, 0, now_ms, "", End.DELETED.text
            )
            changed.append(self.recipients[ordinal])
        self.open_count -= len(changed)
        self.flags |= FLAG_REDUCED
        self.reschedule()
        return changed

    def is_void(self, result: ResultHeader) -> bool:
        """True if the result's recipient was deleted during the attempt, and has not got the message."""
        return self._is_deleted(result.ordinal) and STATES[result.state] is not RecipientState.DELIVERED

    def _is_deleted(self, ordinal: int) -> bool:
        return ordinal < len(self.recipients) and self.recipients[ordinal].state is RecipientState.DELETED

    def is_notice_void(self, outcome: OutcomeHeader) -> bool:
        """True if the outcome's notification reports failures, all of them void, and no delivery."""
        failures = [each for each in outcome.results if STATES[each.state] in _GIVEN_UP]
        delivered = [each.ordinal for each in outcome.results if STATES[each.state] is RecipientState.DELIVERED]
        if self.dsn is not None and any("SUCCESS" in self.dsn.notify(ordinal) for ordinal in delivered):
            return False
        return bool(failures) and all(map(self.is_void, failures))

    def counts_for(self, outcome: OutcomeHeader) -> bool:
        """True if `outcome` has results, and each is the next attempt for a different open or deleted recipient."""
        recipients, results = self.recipients, outcome.results
        for result in results:
            if result.ordinal >= len(recipients):
                return False
            recipient = recipients[result.ordinal]
            if recipient.state in _WITH_RESULT or result.attempt != recipient.attempts + 1:
                return False
        return len(results) == 1 or 0 < len(results) == len({result.ordinal for result in results})

    def completed_by(self, outcome: OutcomeHeader) -> bool:
        """True if `outcome` reports delivery to exactly the recipients that are still open, deleted ones aside."""
        delivered = [result.ordinal for result in outcome.results if STATES[result.state] is RecipientState.DELIVERED]
        still_open = [recipient.ordinal for recipient in self.recipients if not recipient.state.final]
        not_deleted = sorted(ordinal for ordinal in delivered if not self._is_deleted(ordinal))
        return len(outcome.results) == len(delivered) and not_deleted == still_open

    def record(self, outcome: OutcomeHeader, now_ms: int) -> list[Recipient]:
        """Update the recipients with the results, and return the changed ones. Requires `counts_for(outcome)`."""
        changed = []
        for result in outcome.results:
            before = self.recipients[result.ordinal]
            state = STATES[result.state]
            after = Recipient(
                before.ordinal,
                before.address,
                state,
                # Expiry is not a delivery attempt.
                before.attempts if state is RecipientState.EXPIRED else result.attempt,
                now_ms + result.delay_ms if state is RecipientState.DEFERRED else 0,
                now_ms,
                result.status,
                result.reply,
            )
            self.recipients[before.ordinal] = after
            changed.append(after)
            if state is not RecipientState.DEFERRED and before.state is not RecipientState.DELETED:
                self.open_count -= 1
        if self.open_count:
            self.reschedule()
        return changed

    def note(self, status: str, reason: str, now_ms: int) -> list[Recipient]:
        """Store the reason for a hold as the last reply of the open recipients, and return them."""
        changed = [
            msgspec.structs.replace(recipient, last_attempt_ms=now_ms, last_status=status, last_reply=reason)
            for recipient in self.recipients
            if not recipient.state.final
        ]
        for recipient in changed:
            self.recipients[recipient.ordinal] = recipient
        return changed

    def end_quarantine(self) -> list[Recipient]:
        """Remove the reason for a quarantine from the recipients that still have it, and return them."""
        changed = [Recipient(each.ordinal, each.address) for each in self.recipients if each.has_quarantine_mark]
        for recipient in changed:
            self.recipients[recipient.ordinal] = recipient
        return changed

    def failures_to_report(self, changed: Sequence[Recipient]) -> tuple[int, ...]:
        """Return the ordinals of those of `changed` that have failed or expired, if the sender wants to hear of it."""
        return tuple(
            each.ordinal
            for each in changed
            if each.state in _GIVEN_UP and (self.dsn is None or self.dsn.wants(each.ordinal, "FAILURE"))
        )

    def unreported_ends(
        self, changed: Sequence[Recipient], covered: Collection[int], outcome_flags: int
    ) -> dict[End, list[int]]:
        """Return the ordinals of the failures in `changed` by their end, but not those that are reported or kept."""
        ends: dict[End, list[int]] = {}
        copies = self.copies
        for each in changed:
            if each.state in _GIVEN_UP and each.ordinal not in covered:
                end = End.HIDDEN_COPY if each.ordinal in copies else self._end_of(each, outcome_flags)
                ends.setdefault(end, []).append(each.ordinal)
        return ends

    def _end_of(self, failed: Recipient, outcome_flags: int) -> End:
        if self.flags & FLAG_BOUNCE:
            return End.DOUBLE_BOUNCE
        if is_bench_address(failed.address):
            return End.BENCH
        if outcome_flags & FLAG_LOOP and failed.last_status == LOOP_STATUS:
            return End.LOOP
        if self.flags & FLAG_POSTED and failed.last_reply == SUPPRESSED_REPLY:
            return End.SUPPRESSED
        if self.dsn is not None and not self.dsn.wants(failed.ordinal, "FAILURE"):
            return End.NOT_REQUESTED
        return End.NOTIFICATION_DISCARDED if outcome_flags & FLAG_SILENCED else End.NO_SENDER

    def change_custody(self, **fields: object) -> None:
        """Set some fields of `custody`, which the message gets if it has none."""
        self.custody = msgspec.structs.replace(self.custody or Custody(), **fields)
        self.flags |= FLAG_EXTRAS

    def await_notifications(self, count: int) -> None:
        """Add `count`, which may be negative, to the notifications that the message stays for."""
        self.change_custody(awaited_count=(self.custody or Custody()).awaited_count + count)

    def note_unreported(self, ordinals: Sequence[int], reason: str, *, is_routine: bool) -> None:
        """Note that the sender will not hear of the failure of these recipients. It is routine only if all such are."""
        before = (self.custody or Custody()).unreported
        is_routine &= not before or self.is_routine
        self.flags = self.flags | FLAG_ROUTINE if is_routine else self.flags & ~FLAG_ROUTINE
        self.change_custody(unreported=tuple(dict.fromkeys((*before, *ordinals))), reason=reason)

    def note_missing_mailbox(self, result: ResultHeader) -> None:
        """Mark a notification with `FLAG_NO_REPLY` as routine if its recipient is dead, or has no mail server."""
        is_dead = isinstance(result, VerdictResultHeader) and result.is_dead
        if self.flags & FLAG_NO_REPLY and (is_dead or result.status in NO_DOMAIN_STATUSES):
            self.flags |= FLAG_ROUTINE

    @property
    def is_routine(self) -> bool:
        """True if the loss of this kept message, or the failure of this notification, is routine; see `kept`."""
        if self.flags & FLAG_NO_REPLY and self.recipients[0].last_status in NO_MAILBOX_STATUSES:
            return True
        return self.flags & FLAG_ROUTINE != 0

    def keep(self, epoch: int, now_ms: int) -> list[Recipient]:
        """Hold the message as kept, open the recipients again whose failure was not reported, and return them.

        The new epoch voids repeated reports of those failures. An expiry now counts as an attempt, so that the owner
        sees its result as recorded.
        """
        assert self.custody is not None
        assert not self.open_count
        changed = []
        for ordinal in sorted(self.custody.unreported):
            failed = self.recipients[ordinal]
            attempts = failed.attempts + (failed.state is RecipientState.EXPIRED)
            reply = f"{failed.last_reply}; kept, because {self.custody.reason}"[:REPLY_CHARS_MAX]
            self.recipients[ordinal] = Recipient(
                ordinal, failed.address, RecipientState.DEFERRED, attempts, 0, now_ms, failed.last_status, reply
            )
            changed.append(self.recipients[ordinal])
        self.change_custody(unreported=(), reason="")
        self.held, self.epoch, self.open_count = HELD_AS_KEPT, epoch, len(changed)
        return changed

    def loss(self, now_ms: int) -> Loss:
        """Describe a failure: an unreported one if there is any, else that of an open recipient, or of the first."""
        unreported = () if self.custody is None else self.custody.unreported
        ordinals = (*unreported, *(each.ordinal for each in self.recipients if not each.state.final), 0)
        recipient = self.recipients[ordinals[0]]
        return Loss(now_ms, self.sender, recipient.address, recipient.last_reply)

    def reschedule(self) -> None:
        """Recompute `due_ms` from the recipients."""
        # A list has a result for each domain. Its last recipients are mostly still due, which ends the search.
        if any(not r.next_attempt_ms and not r.state.final for r in reversed(self.recipients)):
            self.due_ms = 0
        else:
            self.due_ms = min((r.next_attempt_ms for r in self.recipients if not r.state.final), default=0)
