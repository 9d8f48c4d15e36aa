"""Applies commands and node up/down events to the mail queue.

The unit of work is one batch of log entries. Its messages are loaded (or are still cached from an earlier batch),
changed as objects, and written with a few SQL statements at the end. So a message costs a few microseconds, a message
that arrives and leaves within one batch needs no row in `messages`, and the number of GIL hand-overs does not grow with
the batch.

Invariant: results and tables are deterministic. They never depend on which messages are cached.
"""

import struct
from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from typing import Final

import msgspec

from smtpraft.cluster.base.machine import Command, NodeDown, NodeUp
from smtpraft.features import Feature
from smtpraft.spool import commands
from smtpraft.spool.changes import CHANGES_MAX, ChangeSet
from smtpraft.spool.commands import (
    ACCEPT,
    COPY_ORDINAL_OFFSET,
    DELETE,
    EXPIRE_KEPT,
    EXPIRE_QUARANTINE,
    FLAG_8BITMIME,
    FLAG_BOUNCE,
    FLAG_CHUNKED,
    FLAG_DOUBLE_BOUNCE,
    FLAG_EXTRAS,
    FLAG_FAILURE,
    FLAG_KEYED,
    FLAG_LOOP,
    FLAG_NO_REPLY,
    FLAG_ON_HOLD,
    FLAG_OWN,
    FLAG_REDUCED,
    FLAG_ROUTINE,
    FLAG_SMTPUTF8,
    FLAG_WARNED,
    FLUSH,
    HOLD,
    HOLD_POISON,
    KEY_PUT,
    MOVE,
    OUTCOMES,
    PREFIX_BYTES,
    RELEASE,
    REPLY_CHARS_MAX,
    STATE_NUMBERS,
    AbandonHeader,
    AcceptHeader,
    ActivateHeader,
    ChunkHeader,
    CopiedOutcomeHeader,
    DraftHeader,
    ForgetHeader,
    FullOutcomeHeader,
    FullOutcomesHeader,
    KeyedAcceptHeader,
    KeyHeader,
    MoveHeader,
    OperatorHeader,
    OutcomeHeader,
    OutcomesHeader,
    PoisonHeader,
    RecipientsHeader,
    RecordBatchHeader,
    RecordHeader,
    Refusal,
    ResultHeader,
)
from smtpraft.spool.counters import Counters
from smtpraft.spool.database.fingerprints import Fingerprints, KnownFingerprints
from smtpraft.spool.database.revisions import change_revisions
from smtpraft.spool.database.store import HISTORY_MESSAGES, HistoryRow, Store, recipient_row
from smtpraft.spool.ends import DISCARD_REPLY, End
from smtpraft.spool.history_journal import (
    EXPIRED,
    FATES,
    LATE_MS,
    REPEATED,
    REPORTING,
    REQUEUED,
    UNREPORTED,
    EnvelopeCopy,
    Fate,
    JournalRecord,
    encode_copies,
)
from smtpraft.spool.kept import KEPT_BYTES_MAX, KEPT_MESSAGES_MAX
from smtpraft.spool.keyvalues import ABSENT, KEYS_MAX, MAP_BYTES_MAX, VALUE_BYTES_MAX, KeyResult, key_problem
from smtpraft.spool.message import HELD_AS_KEPT, HELD_AS_NOTIFYING, HELD_AS_POISON, QueuedMessage
from smtpraft.spool.records import Space, change_record, change_records, disabled_logins, marked_keys
from smtpraft.spool.selection import MARKABLE, hold_reason
from smtpraft.spool.types import (
    LOOP_STATUS,
    NUMBER_END,
    ORDINAL_BITS,
    ORDINAL_MAX,
    Changes,
    Loss,
    Recipient,
    RecipientState,
    id_of_number,
)
from smtpraft.types import NodeId

CACHED_RECIPIENTS_MAX: Final = 20_000  # about 20 MB of messages cached between batches
UPLOAD_MS_MAX: Final = 10 * 60 * 1000  # chunks are proposed within one commit deadline (seconds) of each other
POISON_STATUS: Final = "4.3.0"
HISTORY_RECIPIENTS: Final = 20  # recipients kept per message in the history, failures first

DONE: Final = "done"
DELETED: Final = "deleted"
DROPPED: Final = "dropped"

# The bits of an outcome's effect, which is part of the digest.
EFFECT_RECORDED: Final = 1
EFFECT_BOUNCED: Final = 2
EFFECT_DONE: Final = 4

_COUNT: Final = struct.Struct(">I")
_KEY_EFFECT: Final = struct.Struct(">BQ")  # done | revision
_REPEAT_EFFECT: Final = struct.Struct(">BQ")  # 2 | the number of the first copy
_REFUSED: Final = {refusal: b"\x00" + bytes([refusal]) for refusal in Refusal}
_APPLIED: Final = b"\x01"
_NO_ORDINALS: Final[tuple[int, ...]] = ()
_number: Final = attrgetter("number")
_bounce_bytes: Final = attrgetter("bounce_bytes")
_DELIVERED: Final = STATE_NUMBERS[RecipientState.DELIVERED]


class Queue:
    """The mail queue's logic and cache. The caller begins and ends the database transaction.

    Discard this object after a rollback: its cache is then ahead of the database.
    """

    def __init__(
        self, store: Store, node: NodeId, counters: Counters, copied_index: int, known: KnownFingerprints
    ) -> None:
        self.counters = counters
        self.copied_index = copied_index
        self.now_ms = 0
        """Cluster time. The caller sets it from each item's stamp."""
        self.disabled_logins = disabled_logins(store.cursor())
        """Mail that is accepted with one of these logins is held: it was in flight when the login was disabled."""
        self.has_released = False
        """Set when a message is released. The caller resets it."""
        self._store = store
        self._node = node
        self._nodes = store.nodes()
        self._fingerprints = Fingerprints(store, counters, known)
        self._unfit = marked_keys(store.cursor(), Space.UNFIT)  # see `control.reassignment`
        self._messages: dict[int, QueuedMessage] = {}
        self._cached_recipients = 0
        self._routine_from = 0  # no routine kept message has a lower number; only shortens a query
        self._uploads_from_ms = 0  # no unfinished upload has an earlier chunk; only saves a query
        # Changes that `write` has yet to store:
        self._dirty: dict[int, QueuedMessage] = {}
        self._recipients: dict[tuple[int, int], Recipient] = {}  # changed recipients of stored messages
        self._gone: dict[int, None] = {}
        self._gone_chunked: list[int] = []
        self._gone_extras: list[int] = []
        self._history: list[HistoryRow] = []
        self._changes = ChangeSet()
        self.journal: list[JournalRecord] | None = None
        """If set, a record is appended for each command that changes a message."""
        self.opened_index = 0
        """The applied index when the database was opened. The history may lack the acceptances up to it."""
        self._notifications: list[JournalRecord] = []  # they follow the record of the command that queues them
        self._fates: dict[tuple[int, int, NodeId], list[Fate]] = {}  # by the index, time and node of their command
        self._copies: dict[tuple[int, int, NodeId], dict[int, EnvelopeCopy]] = {}  # likewise, and by message
        self.from_ledger: Callable[[Iterable[int]], Iterable[QueuedMessage]] | None = None
        """Callback that takes message numbers, and hands over those of the messages that the compiled ledger has."""

    # Commands. Each returns (result for the proposer, effect for the digest).

    def command(self, item: Command) -> tuple[object, bytes]:
        """Apply one command. An invalid command is refused and changes nothing."""
        decoded = commands.decode(item.data)
        if isinstance(decoded, Refusal):
            return _refused(decoded)
        op, header, body_offset = decoded
        match header:
            case AcceptHeader():
                return self._accept(item, header, body_offset)
            case OutcomesHeader() | FullOutcomesHeader():
                return self._record(item, header, body_offset)
            case ChunkHeader():
                return self._chunk(item, header, body_offset)
            case ForgetHeader():
                count = self._store.forget_uploads("node = ? AND upload = ?", (item.node, header.upload))
                return count, _COUNT.pack(count)
            case OperatorHeader():
                return self._operate(item, op, header)
            case RecipientsHeader():
                return self._delete_recipients(item, header)
            case PoisonHeader():
                return self._hold_poison(item, header)
            case MoveHeader():
                return self._give_away(item, header)
            case KeyHeader():
                return self._change_key(item, op, header, body_offset)
            case RecordHeader():
                result, changed, effect = change_record(self._store.cursor(), item, header, body_offset)
                self._changes.records += changed
                if header.space == Space.DISABLED:
                    self.disabled_logins = disabled_logins(self._store.cursor())
                elif header.space == Space.UNFIT and item.level >= Feature.SERVICE:
                    self._unfit = marked_keys(self._store.cursor(), Space.UNFIT)
                    up = sorted(node for node, (_, is_up) in self._nodes.items() if is_up)
                    effect += _COUNT.pack(self._move_stranded(up, item.index))
                return result, effect
            case RecordBatchHeader():
                result, changed, effect = change_records(self._store.cursor(), item, header)
                self._changes.records += changed
                return result, effect
            case DraftHeader() | ActivateHeader() | AbandonHeader():
                number, changed, effect = change_revisions(self._store.cursor(), item, header, body_offset, self.now_ms)
                self._changes.records += changed
                return number, effect

    def _accept(self, item: Command, header: AcceptHeader, body_offset: int) -> tuple[object, bytes]:
        if not header.recipients:
            return _refused(Refusal.NO_RECIPIENTS)
        node = item.node
        fingerprint = commands.fingerprint_of_header(header)
        is_keyed = fingerprint != b"" and self._store.has_fingerprints
        if is_keyed and (first := self._fingerprints.first_copy(fingerprint, self.now_ms)):
            assert isinstance(header, KeyedAcceptHeader)
            return self._repeat(item, header, first)
        message = QueuedMessage.accepted(
            header, node, item.index, self.now_ms, body_offset, len(item.data) - body_offset
        )
        if header.chunk_count:
            uploaded = self._store.uploaded(node, header.upload)
            chunks = tuple(part for _, part in uploaded)
            complete = [place for place, _ in uploaded] == list(range(header.chunk_count))
            if not complete or sum(part.length for part in chunks) != header.chunk_bytes:
                self._store.forget_uploads("node = ? AND upload = ?", (node, header.upload))
                return _refused(Refusal.UPLOAD_INCOMPLETE)
            self._store.tie_chunks(node, header.upload, message.number)
            message.flags |= FLAG_CHUNKED
            message.size_bytes += header.chunk_bytes
            message.chunks = chunks
        self._add(message)
        if is_keyed and not message.held:  # held mail may never leave, so it must not stand for a later try
            message.flags |= FLAG_KEYED
            self._fingerprints.remember(fingerprint, message.number, self.now_ms)
        if message.provenance is not None and message.provenance.replaces:
            why = f"released to corrected addresses as {id_of_number(message.number)}"
            self._note_fate(item, Fate(message.provenance.replaces, REQUEUED, why))
        self.counters.accepted += 1
        effects = REPORTING if isinstance(header, commands.ReportAcceptHeader) and header.reports else b""
        self._note(ACCEPT, item, item.data[PREFIX_BYTES:body_offset], message.size_bytes, effects)
        return id_of_number(message.number), _APPLIED

    def _repeat(self, item: Command, header: KeyedAcceptHeader, first: int) -> tuple[object, bytes]:
        """Answer a repeat with the id of its first copy, and queue nothing."""
        if header.chunk_count:
            self._store.forget_uploads("node = ? AND upload = ?", (item.node, header.upload))
        self.counters.repeats += 1
        named = f" as {header.message_id}" if header.message_id else ""
        self._note_fate(item, Fate(first, REPEATED, f"{header.client_host} sent it again{named}; {End.REPEAT.text}"))
        return id_of_number(first), _REPEAT_EFFECT.pack(2, first)

    def _allow_again(self, message: QueuedMessage) -> None:
        """Forget the fingerprint of a message that was given up: a sender who tries again then means it."""
        if message.flags & FLAG_KEYED:
            self._fingerprints.forget(message.number)

    def _note(self, op: int, item: Command, header: bytes, size_bytes: int = 0, effects: bytes = b"") -> None:
        """Add a command to the journal."""
        if self.journal is not None:
            number = item.index << ORDINAL_BITS
            self.journal.append(JournalRecord(op, number, self.now_ms, item.node, header, size_bytes, effects))
            self.journal += sorted(self._notifications, key=lambda record: record.number)
        self._notifications.clear()

    def _note_fate(self, item: Command, fate: Fate) -> None:
        if self.journal is not None:
            self._fates.setdefault((item.index, self.now_ms, item.node), []).append(fate)

    def _note_end(self, item: Command, number: int, ordinals: Iterable[int], end: End) -> None:
        if item.level >= Feature.ENDS:  # an older release would misread the history
            self._note_fate(item, Fate(number, UNREPORTED, end.text, tuple(sorted(ordinals))))

    def _is_late(self, message: QueuedMessage) -> bool:
        """True if an outcome of `message` needs a copy of the envelope in the journal."""
        is_old = self.now_ms - message.accepted_ms > LATE_MS or message.number >> ORDINAL_BITS <= self.opened_index
        return is_old and self.journal is not None

    def _copy_envelope(self, item: Command, message: QueuedMessage, ordinals: Iterable[int]) -> EnvelopeCopy:
        """Add these recipients to the command's copy of the envelope, and return the copy."""
        copies = self._copies.setdefault((item.index, self.now_ms, item.node), {})
        if (copy := copies.get(message.number)) is None:
            envelope_id = "" if message.dsn is None else message.dsn.envelope_id
            copy = copies[message.number] = EnvelopeCopy(message.number, message.sender, message.auth, envelope_id)
            if message.provenance is not None or message.dsn is None:  # a hidden copy always has a NOTIFY
                copy.hidden = tuple(sorted(message.copies))
        for ordinal in ordinals:
            copy.recipients[ordinal] = message.recipients[ordinal].address
        return copy

    def complete_journal(self) -> None:
        """Add the batch's FATES records. Each follows the record of its command, which the ledger may write."""
        if not (self._fates or self._copies):
            return
        assert self.journal is not None
        for command in self._fates | self._copies:
            index, at_ms, node = command
            fates = msgspec.msgpack.encode(self._fates.pop(command, []))
            copies = encode_copies(self._copies.pop(command, {}).values())
            number = index << ORDINAL_BITS | ORDINAL_MAX
            self.journal.append(JournalRecord(FATES, number, at_ms, node, fates, copies=copies))
        self.journal.sort(key=lambda record: record.number)

    def _add(self, message: QueuedMessage) -> None:
        number = message.number
        self._messages[number] = self._dirty[number] = message
        self._cached_recipients += len(message.recipients)
        if message.owner == self._node and not message.held:
            self._changes.accepted[number] = None
        if message.auth in self.disabled_logins and not message.held:
            message.held = 1
        self.counters.add(message)

    def _chunk(self, item: Command, header: ChunkHeader, body_offset: int) -> tuple[object, bytes]:
        # Expire abandoned uploads: a chunk can commit after its FORGET_UPLOAD, or its node can die.
        if self._uploads_from_ms < (limit_ms := self.now_ms - UPLOAD_MS_MAX):
            self._store.forget_uploads("stamp_ms < ?", (limit_ms,))
            oldest_ms = self._store.oldest_upload_ms()
            self._uploads_from_ms = self.now_ms if oldest_ms is None else oldest_ms
        body_bytes = len(item.data) - body_offset
        chunk = (item.index, item.node, header.upload, header.number, self.now_ms, body_offset, body_bytes)
        return (body_bytes, _APPLIED) if self._store.insert_chunk(chunk) else _refused(Refusal.CHUNK_REPEATED)

    def _record(
        self, item: Command, header: OutcomesHeader | FullOutcomesHeader, body_offset: int
    ) -> tuple[object, bytes]:
        if sum(map(_bounce_bytes, header.outcomes)) != len(item.data) - body_offset:
            return _refused(Refusal.MALFORMED)
        self._fetch(map(_number, header.outcomes))
        effects = bytearray()
        ordinal, header_end = 0, body_offset
        reduced: dict[int, OutcomeHeader] = {}  # by place: the outcomes without their void results
        for place, outcome in enumerate(header.outcomes):
            if outcome.bounce_bytes:
                ordinal += 1
            message = self._messages.get(outcome.number)
            if message is not None and message.flags & FLAG_REDUCED:
                reduced[place], effect = self._record_reduced(item, message, outcome, ordinal, body_offset)
            else:
                effect = self.record_outcome(item, outcome, ordinal, body_offset)
            effects.append(effect)
            body_offset += outcome.bounce_bytes
        noted = item.data[PREFIX_BYTES:header_end]
        if reduced:
            outcomes = [reduced.get(place, outcome) for place, outcome in enumerate(header.outcomes)]
            noted = commands.encode_header(OutcomesHeader(outcomes))
        self._note(OUTCOMES, item, noted, effects=bytes(effects))
        return tuple(map(bool, effects)), _COUNT.pack(len(effects)) + effects

    def _record_reduced(
        self, item: Command, message: QueuedMessage, outcome: OutcomeHeader, ordinal: int, offset: int
    ) -> tuple[OutcomeHeader, int]:
        """Record an outcome without its void results. Return what is left of it, and its effect.

        To ignore the whole outcome would repeat the deliveries to its other recipients. The ledger passes on only
        deliveries, which are never void.
        """
        left = msgspec.structs.replace(outcome, results=[each for each in outcome.results if not message.is_void(each)])
        if not left.results:
            return left, 0
        if message.is_notice_void(outcome):
            return left, self.record_outcome(item, OutcomeHeader(left.number, left.epoch, left.results, 0, 0))
        return left, self.record_outcome(item, left, ordinal, offset)

    def fetch_outcomes(self, item: Command, places: Sequence[int]) -> list[OutcomeHeader]:
        """Return some outcomes of a command that the ledger has found valid, ready for `record_outcome`."""
        decoded = commands.decode(item.data)
        assert not isinstance(decoded, Refusal)
        assert isinstance(decoded[1], OutcomesHeader | FullOutcomesHeader)
        outcomes = [decoded[1].outcomes[place] for place in places]
        self._fetch(map(_number, outcomes))
        return outcomes

    def record_outcome(self, item: Command, outcome: OutcomeHeader, ordinal: int = 0, offset: int = 0) -> int:
        """Return the `EFFECT_` bits of an outcome, or 0 if it is ignored. `ordinal` and `offset` are its bounce's."""
        message = self._messages.get(outcome.number)
        # Ignore an outcome from a former owner or an old epoch, unless it reports delivery to all remaining
        # recipients: that message need not be sent again.
        if message is None or not (
            message.counts_for(outcome)
            if message.owner == item.node and message.epoch == outcome.epoch
            else item.level >= Feature.LATE_DELIVERIES and message.completed_by(outcome)
        ):
            return 0
        results = outcome.results
        if self._is_late(message):
            self._copy_envelope(item, message, [result.ordinal for result in results])
        alone = len(results) == len(message.recipients) == 1
        if alone and results[0].state == _DELIVERED and not outcome.bounce_bytes:
            return self._record_delivered(item, message, results[0])
        return self._record_one(item, message, outcome, ordinal, offset)

    def _record_one(
        self, item: Command, message: QueuedMessage, outcome: OutcomeHeader, ordinal: int, offset: int
    ) -> int:
        """Record a valid outcome, and return its `EFFECT_` bits for the digest."""
        counters, number = self.counters, message.number
        self.counters.add(message, -1)
        changed = message.record(outcome, self.now_ms)
        gave_up = False
        for recipient in changed:
            match recipient.state:
                case RecipientState.DELIVERED:
                    counters.delivered += 1
                case RecipientState.DEFERRED:
                    counters.deferrals += 1
                case RecipientState.FAILED:
                    counters.failed += 1
                    gave_up = True
                case RecipientState.EXPIRED:
                    counters.expired += 1
                    gave_up = True
        if gave_up and message.has_failed_for_all:
            self._allow_again(message)
        if gave_up and item.level >= Feature.POSTED_MAIL:
            message.note_missing_mailbox(outcome.results[0])
        effect = EFFECT_RECORDED
        is_own, failures = False, _NO_ORDINALS
        if item.level >= Feature.KEPT and not message.flags & FLAG_BOUNCE:
            is_own = outcome.bounce_flags & FLAG_OWN != 0
            failures = message.failures_to_report(changed) if gave_up else ()
        flags = outcome.bounce_flags
        if item.level < Feature.LOSS_KINDS:
            flags &= ~(FLAG_ROUTINE | FLAG_NO_REPLY | FLAG_LOOP)
        if flags & FLAG_LOOP and not is_own:
            counters.looped += 1
            looped = next((each for each in changed if each.last_status == LOOP_STATUS), changed[0])
            counters.losses["looped"] = Loss(self.now_ms, message.sender, looped.address, looped.last_reply)
        # Never notify a null reverse-path: that would be a bounce of a bounce (RFC 5321 §6.1).
        if outcome.bounce_bytes and (
            (gave_up or _is_notice(item, message, outcome))
            if message.sender
            else gave_up and _is_double_bounce(item, message, outcome)
        ):
            effect |= EFFECT_BOUNCED
            for bounce in self._bounces(item, message, outcome, flags, ordinal, offset):
                bounce.flags |= (FLAG_OWN if is_own else 0) | (FLAG_FAILURE if failures else 0)
                if failures and (is_own or item.level >= Feature.ENDS):
                    bounce.change_custody(original=number, reported=failures)
                if failures and is_own:
                    message.await_notifications(1)
        elif is_own and failures:
            message.note_unreported(failures, "its sender cannot be notified", is_routine=flags & FLAG_ROUTINE != 0)
        elif item.level >= Feature.COPIED_NOTICES:
            message.flags |= flags & FLAG_WARNED
        if gave_up and item.level >= Feature.ENDS:
            covered = failures if is_own or effect & EFFECT_BOUNCED else ()
            for end, ordinals in message.unreported_ends(changed, set(covered), flags).items():
                if end is End.LOOP and is_own:
                    message.note_unreported(ordinals, "it might loop", is_routine=flags & FLAG_ROUTINE != 0)
                else:
                    self._note_end(item, number, ordinals, end)
        if message.open_count:
            self._change(message, changed)
            self.counters.add(message)
            if message.owner == self._node:
                self._changes.deferred[number] = None
        else:
            if message.owner == self._node:
                self._changes.done[number] = None
            if self._finish(item, message, changed):
                effect |= EFFECT_DONE
        return effect

    def _record_delivered(self, item: Command, message: QueuedMessage, result: ResultHeader) -> int:
        """A shortcut for `_record_one` in the common case: the message's only recipient was delivered."""
        counters = self.counters
        counters.add(message, -1)
        counters.delivered += 1
        before = message.recipients[0]
        message.recipients[0] = Recipient(
            0, before.address, RecipientState.DELIVERED, result.attempt, 0, self.now_ms, result.status, result.reply
        )
        message.open_count = 0
        self._end(item, message, DONE)
        if message.owner == self._node:
            self._changes.done[message.number] = None
        return EFFECT_RECORDED | EFFECT_DONE

    def _bounces(
        self, item: Command, about: QueuedMessage, outcome: OutcomeHeader, flags: int, ordinal: int, offset: int
    ) -> list[QueuedMessage]:
        """Queue the notification of an outcome, and its copy if it has one."""
        to = (outcome.bounce_recipients if isinstance(outcome, FullOutcomeHeader) else ()) or (about.sender,)
        end = offset + outcome.bounce_bytes
        if not (isinstance(outcome, CopiedOutcomeHeader) and outcome.copy_bytes):
            return [self._bounce(item, about, to, flags, ordinal, range(offset, end))]
        cut, second = end - outcome.copy_bytes, ordinal + COPY_ORDINAL_OFFSET
        return [
            self._bounce(item, about, to, flags, ordinal, range(offset, cut)),
            self._bounce(item, about, outcome.copy_recipients, outcome.copy_flags, second, range(cut, end)),
        ]

    def _bounce(
        self, item: Command, about: QueuedMessage, to: Sequence[str], flags: int, ordinal: int, body: range
    ) -> QueuedMessage:
        number = item.index << ORDINAL_BITS | ordinal
        flags = FLAG_BOUNCE | (flags & (FLAG_SMTPUTF8 | FLAG_8BITMIME | FLAG_ROUTINE | FLAG_NO_REPLY))
        if not about.sender:
            flags |= FLAG_DOUBLE_BOUNCE
        bounce = QueuedMessage.bounce(
            number, owner=item.node, to=to, flags=flags, now_ms=self.now_ms, offset=body.start, size_bytes=len(body)
        )
        self._add(bounce)
        self.counters.bounces += 1
        header = commands.encode_header(AcceptHeader("", list(to), flags, "", "", ""))
        self._notifications.append(
            JournalRecord(ACCEPT, number, self.now_ms, item.node, header, len(body), cause=about.number)
        )
        return bounce

    # Own mail that has failed: see `kept`

    def _finish(self, item: Command, message: QueuedMessage, changed: Sequence[Recipient]) -> bool:
        """End a message without open recipients and return True, or hold it. It is not in the counters now."""
        custody = message.custody
        if custody is None or not custody.is_pending:
            self._end(item, message, DONE)
            return True
        message.held, message.due_ms = HELD_AS_NOTIFYING, 0
        self._change(message, changed)
        if not custody.awaited_count:
            self.counters.note_loss("kept", message.loss(self.now_ms), is_routine=message.is_routine)
            if message.is_routine:
                self._routine_from = min(self._routine_from, message.number)
            if self._is_late(message):
                self._copy_envelope(item, message, custody.unreported)
            self._change(message, message.keep(item.index, self.now_ms))
            self._note_fate(item, Fate(message.number, "kept", custody.reason, tuple(sorted(custody.unreported))))
        self.counters.add(message)
        self._trim(item)
        return False

    def _settle(self, item: Command, notification: QueuedMessage, how: str) -> None:
        """Decide about the message whose failure `notification` reports. The notification has just left the queue."""
        counters, link = self.counters, notification.custody
        replies = {each.last_reply for each in notification.recipients if each.state is RecipientState.DELIVERED}
        is_heard = bool(replies)
        if link is not None and replies == {DISCARD_REPLY}:
            self._note_end(item, link.original, link.reported, End.NOTIFICATION_DISCARDED)
        if link is None or not notification.flags & FLAG_OWN:
            if link is not None and not is_heard:
                self._note_end(item, link.original, link.reported, End.DOUBLE_BOUNCE)
            if how == DONE and not is_heard:
                counters.lost += 1
                counters.lost_routine += notification.is_routine
                counters.note_loss("lost", notification.loss(self.now_ms), is_routine=notification.is_routine)
            return
        self._fetch((link.original,))
        if (original := self._messages.get(link.original)) is None:
            # A later message is gone only if an operator has deleted it.
            if not is_heard and link.original <= counters.notifying_cut:
                self._note_end(item, link.original, link.reported, End.NOTIFYING_LIMIT)
                if how == DONE:
                    self._count_dropped(notification)
            return
        original.await_notifications(-1)
        if not is_heard:
            fate = "was deleted" if how == DELETED else f"failed too: {notification.recipients[0].last_reply}"
            original.note_unreported(link.reported, f"its notification {fate}", is_routine=notification.is_routine)
        if original.open_count:
            self._change(original, ())
            return
        counters.add(original, -1)
        if self._finish(item, original, ()):
            self._note_fate(item, Fate(original.number, DONE, "left the queue: its notification was delivered"))

    def _trim(self, item: Command) -> None:
        """Remove the oldest kept and notifying messages, until each kind is within the bounds."""
        counters = self.counters
        while counters.kept > KEPT_MESSAGES_MAX or counters.kept_bytes > KEPT_BYTES_MAX:
            routine = self._oldest_routine() if item.level >= Feature.ENDS else None
            self._drop(item, routine or self._oldest(HELD_AS_KEPT), End.KEPT_LIMIT)
        while counters.notifying > KEPT_MESSAGES_MAX or counters.notifying_bytes > KEPT_BYTES_MAX:
            message = self._oldest(HELD_AS_NOTIFYING)
            assert message.custody is not None
            if message.custody.unreported:
                self._count_dropped(message)
                self._note_end(item, message.number, message.custody.unreported, End.NOTIFYING_LIMIT)
            else:
                counters.notifying_cut = max(counters.notifying_cut, message.number)
            counters.add(message, -1)
            self._end(item, message, DONE)
            why = "left the queue before its notification: too many messages waited for theirs"
            self._note_fate(item, Fate(message.number, DONE, why))

    def _oldest(self, held: int) -> QueuedMessage:
        self.write()
        number = self._store.oldest_held(held)
        self._fetch((number,))
        return self._messages[number]

    def _oldest_routine(self) -> QueuedMessage | None:
        self.write()
        number = self._store.oldest_routine_kept(self._routine_from)
        self._routine_from = number or NUMBER_END
        if number is None:
            return None
        self._fetch((number,))
        return self._messages[number]

    def _drop(self, item: Command, message: QueuedMessage, end: End) -> None:
        self._count_dropped(message)
        self.counters.add(message, -1)
        self._end(item, message, DROPPED)
        self._note_fate(item, Fate(message.number, DELETED, end.text))

    def _count_dropped(self, message: QueuedMessage) -> None:
        self.counters.kept_dropped += 1
        self.counters.kept_dropped_routine += message.is_routine
        self.counters.note_loss("kept_dropped", message.loss(self.now_ms), is_routine=message.is_routine)

    # Operators, and owners that hold or move mail

    def _operate(self, item: Command, op: int, header: OperatorHeader) -> tuple[object, bytes]:
        """Apply an operator command. The result is (messages changed, number to resume after or 0 if finished)."""
        resume_after = 0
        if header.numbers is None:
            self.write()
            numbers = self._store.numbers_between(header.after, header.to, header.limit)
            if len(numbers) == header.limit and numbers:
                resume_after = numbers[-1]
        else:
            numbers = list(dict.fromkeys(header.numbers))
        self._fetch(numbers)
        effects = EXPIRED if op == EXPIRE_QUARANTINE else b""
        if op == EXPIRE_QUARANTINE:  # an operator may have released a message since it was selected
            op, numbers = DELETE, [n for n in numbers if n in self._messages and self._messages[n].is_quarantined]
        changed = []
        for number in numbers:
            message = self._messages.get(number)
            if message is not None and self._operate_one(item, op, message):
                changed.append(number)
        if changed and op != EXPIRE_KEPT:
            self._note(op, item, commands.encode_header(OperatorHeader(changed)), effects=effects)
        return (len(changed), resume_after), _COUNT.pack(len(changed))

    def _operate_one(self, item: Command, op: int, message: QueuedMessage) -> bool:
        changes, number = self._changes, message.number
        ours = message.owner == self._node
        if op == EXPIRE_KEPT:  # an operator may have released the message since it was selected
            if message.held != HELD_AS_KEPT:
                return False
            self._drop(item, message, End.KEPT_EXPIRED)
            return True
        if op == DELETE:
            self.counters.add(message, -1)
            self._end(item, message, DELETED)
            self.counters.deleted += 1
            if ours:
                changes.deleted[number] = None
            return True
        if op == FLUSH:
            waiting = [r for r in message.recipients if not r.state.final and r.next_attempt_ms]
            if message.held or not waiting:
                return False
            self.counters.add(message, -1)
            changed = [msgspec.structs.replace(recipient, next_attempt_ms=0) for recipient in waiting]
            for recipient in changed:
                message.recipients[recipient.ordinal] = recipient
            message.reschedule()
            self._change(message, changed)
            if ours:
                changes.flushed[number] = None
        elif op == HOLD and message.held:
            return item.level >= Feature.HOLD_MARKS and self._mark_on_hold(message)
        else:
            assert op in (HOLD, RELEASE), f"op {op}"
            held = int(op == HOLD)
            if bool(message.held) == held or message.held == HELD_AS_NOTIFYING:
                return False
            self.counters.add(message, -1)
            if message.held == HELD_AS_KEPT:
                message.change_custody(released_ms=self.now_ms)
                changes.done.pop(number, None)
            message.held = held
            if item.level >= Feature.HOLD_MARKS:
                message.flags &= ~FLAG_ON_HOLD
            self.has_released |= not held
            was_quarantined = item.level >= Feature.QUARANTINE_ENDS and message.is_quarantined
            self._change(message, message.end_quarantine() if was_quarantined else ())
            if ours:
                (changes.held if held else changes.released)[number] = None
                (changes.released if held else changes.held).pop(number, None)
        self.counters.add(message)
        return True

    def _delete_recipients(self, item: Command, header: RecipientsHeader) -> tuple[object, bytes]:
        """Delete those of the named recipients that still wait. The result is (messages changed, those that stay)."""
        named = dict(header.messages)
        self._fetch(named)
        gone: list[int] = []
        staying_count = 0
        for number, ordinals in named.items():
            message = self._messages.get(number)
            if message is None or not (waiting := message.open_among(ordinals)):
                continue
            # Another recipient's failure may have yet to be reported, or kept.
            if len(waiting) < message.open_count or (message.custody is not None and message.custody.is_pending):
                self._reduce(item, message, waiting)
                staying_count += 1
            else:
                self._operate_one(item, DELETE, message)
                gone.append(number)
        if gone:
            self._note(DELETE, item, commands.encode_header(OperatorHeader(gone)))
        changed_count = len(gone) + staying_count
        return (changed_count, staying_count), _COUNT.pack(changed_count) + _COUNT.pack(staying_count)

    def _reduce(self, item: Command, message: QueuedMessage, ordinals: Sequence[int]) -> None:
        """Delete open recipients of a message that stays in the queue."""
        self.counters.add(message, -1)
        changed = message.delete_recipients(ordinals, self.now_ms)
        self._note_fate(item, Fate(message.number, DELETED, "", tuple(ordinals)))
        if self._is_late(message):
            self._copy_envelope(item, message, ordinals)
        if message.owner == self._node:
            (self._changes.reduced if message.open_count else self._changes.done)[message.number] = None
        if message.open_count:
            self._change(message, changed)
            self.counters.add(message)
            return
        if message.has_failed_for_all:
            self._allow_again(message)
        self._finish(item, message, changed)

    def _mark_on_hold(self, message: QueuedMessage) -> bool:
        """Set `FLAG_ON_HOLD` on a held message that the help desk could release. Return True if the message changed."""
        reason = hold_reason(message.held, message.is_quarantined, message.auth, self.disabled_logins)
        if reason not in MARKABLE or message.flags & FLAG_ON_HOLD:
            return False
        message.flags |= FLAG_ON_HOLD
        self._change(message, ())
        return True

    def _hold_poison(self, item: Command, header: PoisonHeader) -> tuple[object, bytes]:
        """Hold a message, with the reason as the last reply of its open recipients. Only its owner may."""
        self._fetch((header.number,))
        message = self._messages.get(header.number)
        if message is None or (message.owner, message.epoch) != (item.node, header.epoch) or not message.open_count:
            return False, _COUNT.pack(0)
        self._operate_one(item, HOLD, message)
        self.counters.add(message, -1)
        message.held = HELD_AS_POISON
        self.counters.add(message)
        self._change(message, message.note(POISON_STATUS, header.reason, self.now_ms))
        self._note(HOLD_POISON, item, commands.encode_header(header))
        return True, _COUNT.pack(1)

    def _give_away(self, item: Command, header: MoveHeader) -> tuple[object, bytes]:
        """Give the proposer's messages to another node, due at once. The result is False if that node cannot take mail.

        The messages get a new epoch even then, so that an earlier try of the command cannot move them later.
        """
        to = NodeId(header.to)
        is_taken = to != item.node and self._nodes.get(to, (0, False))[1] and to not in self._unfit
        self._fetch(number for number, _ in header.messages)
        moved = []
        for number, epoch in header.messages:
            message = self._messages.get(number)
            if message is None or (message.owner, message.epoch) != (item.node, epoch):
                continue
            message.epoch = item.index
            if is_taken:
                self._hand_over(message, to)
                moved.append((number, epoch))
            else:
                self._change(message, ())
                if message.owner == self._node:
                    self._changes.deferred[number] = None
        if moved:
            self._note(MOVE, item, commands.encode_header(MoveHeader(to, moved)))
        return is_taken, _COUNT.pack(len(moved))

    def _hand_over(self, message: QueuedMessage, to: NodeId) -> None:
        if self._node in (message.owner, to):
            (self._changes.moved_here if to == self._node else self._changes.moved_away)[message.number] = None
        self.counters.add(message, -1)
        why = f"moved from {message.owner}, which had no way out: "
        changed = [
            msgspec.structs.replace(each, next_attempt_ms=0, last_reply=(why + each.last_reply)[:REPLY_CHARS_MAX])
            for each in message.recipients
            if each.state is RecipientState.DEFERRED
        ]
        for recipient in changed:
            message.recipients[recipient.ordinal] = recipient
        message.owner = to
        message.reschedule()
        self._change(message, changed)
        self.counters.add(message)
        self.counters.moved += 1

    def _change(self, message: QueuedMessage, recipients: Sequence[Recipient]) -> None:
        self._dirty[message.number] = message
        if message.stored:
            for recipient in recipients:
                self._recipients[message.number, recipient.ordinal] = recipient

    def _end(self, item: Command, message: QueuedMessage, how: str) -> None:
        """Remove a message and add it to the history. The caller has already subtracted it from the counters."""
        number = message.number
        if how != DONE:
            self._allow_again(message)
            if self._is_late(message):
                waiting = tuple(each.ordinal for each in message.recipients if not each.state.final)
                self._copy_envelope(item, message, waiting).deleted = waiting
        del self._messages[number]
        self._cached_recipients -= len(message.recipients)
        self._dirty.pop(number, None)
        if message.stored:
            self._gone[number] = None
        if message.flags & FLAG_CHUNKED:
            self._gone_chunked.append(number)
        if message.flags & FLAG_EXTRAS and message.stored:
            self._gone_extras.append(number)
        recipients = message.recipients
        if len(recipients) > HISTORY_RECIPIENTS:
            by_priority = sorted(recipients, key=lambda r: (r.state is RecipientState.DELIVERED, r.ordinal))
            recipients = by_priority[:HISTORY_RECIPIENTS]
        self._history.append(
            (
                self.counters.ended % HISTORY_MESSAGES,
                number,
                item.index,
                item.node,
                how,
                message.accepted_ms,
                self.now_ms,
                message.sender,
                message.size_bytes,
                int(message.flags & FLAG_BOUNCE != 0),
                _encode_recipients(recipients).decode(),
            )
        )
        self.counters.ended += 1
        if message.flags & FLAG_FAILURE:
            self._settle(item, message, how)

    # The key-value map

    def _change_key(self, item: Command, op: int, header: KeyHeader, body_offset: int) -> tuple[object, bytes]:
        """Put or delete one key, if it is at the expected revision. Repeats the checks that the proposer makes."""
        store, counters = self._store, self.counters
        key, expected = header.key, header.expected
        size_bytes = len(item.data) - body_offset
        if key_problem(key) or size_bytes > (VALUE_BYTES_MAX if op == KEY_PUT else 0):
            return _refused(Refusal.MALFORMED)
        revision, old_bytes = store.key_facts(key)
        if expected is not None and expected != revision:
            return KeyResult(False, revision), _KEY_EFFECT.pack(0, revision)
        key_bytes = len(key.encode())
        if op == KEY_PUT:
            keys, size = counters.keys, counters.key_bytes + size_bytes
            if revision == ABSENT:
                keys, size = keys + 1, size + key_bytes
            else:
                size -= old_bytes
            if keys > KEYS_MAX or size > MAP_BYTES_MAX:
                return _refused(Refusal.MAP_FULL)
            store.put_key(key, memoryview(item.data)[body_offset:], item.index)
            counters.keys, counters.key_bytes = keys, size
            return KeyResult(True, item.index), _APPLIED
        if revision != ABSENT:
            store.delete_key(key)
            counters.keys -= 1
            counters.key_bytes -= key_bytes + old_bytes
        return KeyResult(True, revision), _KEY_EFFECT.pack(1, revision)

    # Nodes

    def node_up(self, item: NodeUp) -> tuple[object, bytes]:
        """Mark a node as up, drop its unfinished uploads, and give it the messages whose owners are down."""
        self._set_node(item.node, item.index, up=True)
        self._store.forget_uploads("node = ?", (item.node,))
        return None, _COUNT.pack(self._move_stranded((item.node,), item.index))

    def _move_stranded(self, up: Sequence[NodeId], epoch: int) -> int:
        """Give the messages of owners that are down or unfit to those of `up` that are fit. Return their number."""
        live = tuple(node for node in up if node not in self._unfit)
        moved = 0
        for owner in sorted(self.counters.owners) if live else ():
            # An owner that is down has messages if no other node could take over at the time.
            if owner in self._unfit or not self._nodes.get(NodeId(owner), (0, True))[1]:
                moved += self._move(NodeId(owner), live, epoch)
        return moved

    def node_down(self, item: NodeDown) -> tuple[object, bytes]:
        """Distribute a node's messages round-robin among the live nodes. With no live node, they keep their owner."""
        incarnation = self._nodes.get(item.node, (0, False))[0]
        self._set_node(item.node, incarnation, up=False)
        self._store.forget_uploads("node = ?", (item.node,))
        live = tuple(node for node in item.live if node != item.node and node not in self._unfit)
        moved = self._move(item.node, live, item.index) if live else 0
        return None, _COUNT.pack(moved)

    def _set_node(self, node: NodeId, incarnation: int, *, up: bool) -> None:
        self._nodes[node] = (incarnation, up)
        self._store.set_node(node, incarnation, up)

    def _move(self, owner: NodeId, live: tuple[NodeId, ...], epoch: int) -> int:
        """Reassign all messages of `owner` under a new epoch. This is done in SQL, as there may be a million."""
        count = self.counters.owners.get(owner, 0)
        if not count:
            return 0
        self.write()
        if owner == self._node:
            self._changes.add(self._changes.moved_away, self._store.numbers_owned(owner, CHANGES_MAX + 1))
        self._store.move(owner, live, epoch)
        for number in [number for number, message in self._messages.items() if message.owner == owner]:
            self._forget(number)
        self.counters.own(owner, -count)
        for place, node in enumerate(live):
            self.counters.own(node, (count - place + len(live) - 1) // len(live))
        self.counters.moved += count
        if self._node in live:
            numbers = self._store.moved_to(self._node, epoch, CHANGES_MAX + 1)
            if self._changes.add(self._changes.moved_here, numbers):
                self._fetch(numbers)
        return count

    # Cache and database

    def _fetch(self, numbers: Iterable[int]) -> None:
        """Load the messages with these numbers into the cache, skipping those that do not exist."""
        messages = self._messages
        gone = self._gone
        if self.from_ledger is not None:
            numbers = list(numbers)
            self.take_over(self.from_ledger(numbers))
        missing = [number for number in dict.fromkeys(numbers) if number not in messages and number not in gone]
        if missing:
            for message in self._store.load(missing):
                messages[message.number] = message
                self._cached_recipients += len(message.recipients)

    def take_over(self, messages: Iterable[QueuedMessage]) -> None:
        """Add messages that the compiled ledger has accepted. The ledger counts them in `Counters.accepted`."""
        for message in messages:
            self._add(message)

    def remember_if_first(self, fingerprint: bytes, number: int, now_ms: int, login: str) -> bool:
        """Add the fingerprint of a message of the ledger. If False, nothing has changed, and `_accept` decides."""
        if not self._store.has_fingerprints or login in self.disabled_logins:
            return False
        if self._fingerprints.first_copy(fingerprint, now_ms):
            return False
        self._fingerprints.remember(fingerprint, number, now_ms)
        return True

    def for_ledger(self) -> tuple[list[HistoryRow], dict[int, None], dict[int, None]]:
        """Return the collections in which the ledger records deliveries; see `Ledger.begin`."""
        return self._history, self._changes.done, self._changes.deferred

    def _forget(self, number: int) -> None:
        self._cached_recipients -= len(self._messages.pop(number).recipients)

    def write(self) -> None:
        """Write all pending changes to the database."""
        store = self._store
        self._fingerprints.write()
        if self._dirty:
            messages = list(self._dirty.values())
            rows = [
                recipient_row(message.number, recipient)
                for message in messages
                if not message.stored
                for recipient in message.recipients
            ]
            if self._recipients:
                dirty = self._dirty
                rows += [
                    recipient_row(number, recipient)
                    for (number, _), recipient in self._recipients.items()
                    if number in dirty
                ]
            store.insert_extras([m for m in messages if m.flags & FLAG_EXTRAS and (m.custody or not m.stored)])
            store.upsert_messages(messages)
            store.upsert_recipients(rows)
            for message in messages:
                message.stored = True
            self._dirty.clear()
        self._recipients.clear()
        if self._gone:
            gone = list(self._gone)
            store.delete_messages(gone)
            not_copied = (self.copied_index + 1) << ORDINAL_BITS
            store.delete_bodies([number for number in gone if number < not_copied])
            self._gone.clear()
        if self._gone_chunked:
            store.delete_chunks_of(self._gone_chunked)
            self._gone_chunked.clear()
        if self._gone_extras:
            store.delete_extras(self._gone_extras)
            self._gone_extras.clear()
        if self._history:
            store.upsert_history(self._history)
            self._history.clear()

    def take_changes(self, applied_index: int) -> Changes | None:
        """Return the batch's changes that concern this node's delivery, or None. Ends the committed batch."""
        change_set, self._changes = self._changes, ChangeSet()
        changes = change_set.build(applied_index, self._node, self._messages)
        self._evict()
        self._fingerprints.committed()
        return changes

    def _evict(self) -> None:
        """Evict the oldest messages from the cache until it is within its limit."""
        assert not self._dirty, "a changed message must be written before it is evicted"
        while self._cached_recipients > CACHED_RECIPIENTS_MAX and self._messages:
            self._forget(next(iter(self._messages)))


def _is_notice(item: Command, message: QueuedMessage, outcome: OutcomeHeader) -> bool:
    """True if a notification that reports no failure is to be queued. Marks the message if it is a delay warning."""
    if item.level < Feature.NOTICES:
        return False
    if outcome.bounce_flags & FLAG_WARNED:
        if message.flags & FLAG_WARNED:
            return False
        message.flags |= FLAG_WARNED
    return True


def _is_double_bounce(item: Command, message: QueuedMessage, outcome: OutcomeHeader) -> bool:
    """True if the report about a failed message from the null sender is to be queued.

    Invariant: reports cannot loop. Only a notification that this queue made is reported, and never such a report. A
    report that comes back by SMTP is an ordinary message from the null sender.
    """
    return (
        item.level >= Feature.DOUBLE_BOUNCES
        and message.flags & (FLAG_BOUNCE | FLAG_DOUBLE_BOUNCE) == FLAG_BOUNCE
        and isinstance(outcome, FullOutcomeHeader)
        and bool(outcome.bounce_recipients)
    )


def _refused(refusal: Refusal) -> tuple[object, bytes]:
    return refusal, _REFUSED[refusal]


_encode_recipients: Final = msgspec.json.Encoder().encode
