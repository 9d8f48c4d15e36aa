"""Accepted mail in an archive: stores the queue's journal, finds messages in it, and collects a message's story.

A block is a MessagePack array of `JournalRecord`s. It is indexed by the addresses and ids of the messages that it
accepts, and by the numbers of the older messages that its other records refer to.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Final

import msgspec

from smtpraft.history.archive import Archive, NewBlock, Span, StoredBlock
from smtpraft.history.scanning import Position, Scan, clauses_of, in_blocks, scan_blocks, terms_of
from smtpraft.mail.mailbox import original_address
from smtpraft.spool import commands
from smtpraft.spool.commands import ACCEPT, HOLD_POISON, OUTCOMES, STATE_NUMBERS, STATES, FullAcceptHeader
from smtpraft.spool.journal import JournalBatch, JournalRecord
from smtpraft.spool.queue import EFFECT_BOUNCED, EFFECT_DONE
from smtpraft.spool.types import ORDINAL_BITS, ORDINAL_MAX, RecipientState

EVENTS_MAX: Final = 200  # of one story; those in the middle are left out
_EVENTS_FIRST: Final = 20
_GROUP_BITS: Final = ORDINAL_BITS + 6  # the messages of 64 log entries share a term
_MARKS: Final = {"returned": 1, "deleted": 2}
_FAILED_FROM: Final = STATE_NUMBERS[RecipientState.FAILED]
_FAILURES: Final = tuple(state.value for state in STATES[_FAILED_FROM:])
assert _FAILURES == ("failed", "expired")
_OPERATIONS: Final = {
    commands.HOLD: "held",
    commands.RELEASE: "released",
    commands.DELETE: "deleted",
    commands.FLUSH: "flushed",
}

_encode: Final = msgspec.msgpack.Encoder().encode
_decode_block: Final = msgspec.msgpack.Decoder(list[JournalRecord]).decode
# The newest version of a header has defaults for the fields that older ones lack.
_decode_accept: Final = msgspec.msgpack.Decoder(FullAcceptHeader).decode
_decode_outcomes: Final = msgspec.msgpack.Decoder(commands.FullOutcomesHeader).decode
_decode_operator: Final = msgspec.msgpack.Decoder(commands.OperatorHeader).decode
_decode_poison: Final = msgspec.msgpack.Decoder(commands.PoisonHeader).decode


class Acceptance(msgspec.Struct, array_like=True, frozen=True):
    """The beginning of a story."""

    at_ms: int
    node: str
    header: FullAcceptHeader
    size_bytes: int
    cause: int
    """For a notification: the number of the message that it is about."""


class StoryEvent(msgspec.Struct, array_like=True, frozen=True, order=True):
    """Something that happened to a queued message. All nodes make the same events, and they sort in log order."""

    index: int
    place: int
    """Its position among the message's events of that log entry."""
    at_ms: int
    node: str
    what: str
    """A `RecipientState`, or `notified`, `done`, `held`, `released`, `flushed` or `deleted`."""
    reply: str = ""
    ordinals: tuple[int, ...] = ()
    """The recipients for which an attempt had this result."""
    attempt: int = 0
    status: str = ""
    server: str = ""
    tls: str = ""
    epoch: int = 0
    notification: int = 0


class Story(msgspec.Struct, array_like=True):
    """What the history has of one message. Parts are missing if it has a gap."""

    number: int
    acceptance: Acceptance | None = None
    events: list[StoryEvent] = []
    omitted_count: int = 0
    """The number of events that were left out, at `omitted_index` and later."""
    omitted_index: int = 0
    has_failure: bool = False

    def merge(self, other: Story) -> None:
        """Add what another node has of the same message."""
        self.acceptance = self.acceptance or other.acceptance
        self.events = sorted({*self.events, *other.events})
        if other.omitted_count > self.omitted_count:
            self.omitted_count, self.omitted_index = other.omitted_count, other.omitted_index
        self.has_failure |= other.has_failure

    @property
    def end(self) -> str:
        """`delivered`, `returned` or `deleted`; "" if the story has no end."""
        last = self.events[-1].what if self.events else ""
        if last == "done":
            return "returned" if self.has_failure else "delivered"
        return last if last == "deleted" else ""


# Writing


def append_journal(archive: Archive, batch: JournalBatch) -> None:
    """Add the records of `batch` that the archive does not have yet."""
    span = Span(
        batch.first_index << ORDINAL_BITS, batch.last_index << ORDINAL_BITS | ORDINAL_MAX, batch.first_ms, batch.last_ms
    )
    records = batch.records
    if (newest := archive.newest) is not None and span.first <= newest.last:
        if span.last <= newest.last:
            return
        records = [record for record in records if record.number > newest.last]
        span = span._replace(first=newest.last + 1, first_ms=newest.last_ms)
    sizes = [len(record.header) for record in records]
    archive.append([_block(part) for part in in_blocks(records, sizes)], span)


def is_of_another_log(archive: Archive, batch: JournalBatch) -> bool:
    """True if an entry of `batch` is newer than the archive's end although its index is not, as after a restore."""
    newest = archive.newest
    if newest is None or batch.first_index > newest.last >> ORDINAL_BITS:
        return False
    times = [
        *((record.number, record.at_ms) for record in batch.records),
        (batch.last_index << ORDINAL_BITS, batch.last_ms),
    ]
    return any(number <= newest.last and at_ms > newest.last_ms for number, at_ms in times)


def _block(records: Sequence[JournalRecord]) -> NewBlock:
    headers = [_decode_accept(record.header) for record in records if record.op == ACCEPT]
    recipients = {address for header in headers for address in header.recipients}
    recipients.update(*[original_recipients(header) for header in headers if header.dsn is not None])
    terms = terms_of(
        {header.sender for header in headers},
        recipients,
        {header.message_id for header in headers},
        [header.trace for header in headers],
    )
    numbers: list[int] = []
    marks: list[tuple[int, int]] = []
    for record in [record for record in records if record.op != ACCEPT]:
        if record.op == OUTCOMES:
            outcomes = _decode_outcomes(record.header).outcomes
            numbers += [outcome.number for outcome in outcomes]
            marks += [
                (_MARKS["returned"], outcome.number)
                for outcome in outcomes
                for result in outcome.results
                if result.state >= _FAILED_FROM
            ]
        elif record.op == HOLD_POISON:
            numbers.append(_decode_poison(record.header).number)
        else:
            changed = _decode_operator(record.header).numbers or []
            numbers += changed
            if record.op == commands.DELETE:
                marks += [(_MARKS["deleted"], number) for number in changed]
    first, last = records[0], records[-1]
    terms += _number_terms(number for number in numbers if number < first.number)
    span = Span(first.number, last.number, first.at_ms, last.at_ms)
    return NewBlock(span, _encode(records), terms, list(set(marks)))


def _number_terms(numbers: Iterable[int]) -> list[str]:
    return [f"n{group}" for group in {number >> _GROUP_BITS for number in numbers}]


def original_recipients(header: FullAcceptHeader) -> list[str]:
    """Return the addresses that the client wrote, where they differ from the recipients: those of aliases."""
    if header.dsn is None:
        return []
    return [original_address(orcpt) for orcpt in {orcpt for _, orcpt in header.dsn.recipients} if orcpt]


# Reading


def find_accepted(archive: Archive, scan: Scan) -> tuple[list[Position], Position | None]:
    """Return the messages that `scan` asks for; see `scan_blocks`. Some of them may be in another state."""
    wanted, bounds = scan.wanted, scan.bounds("")
    mark, clauses = _MARKS.get(wanted.state), clauses_of(wanted)

    def matches(block: StoredBlock) -> list[tuple[int, int, None]]:
        numbers: Collection[int] | None = None if mark is None else set(archive.marks(mark, block.first, block.last))
        if wanted.number:
            numbers = (wanted.number,)
        return [
            (record.at_ms, record.number, None)
            for record in (_decode_block(block.data) if numbers is None or numbers else ())
            if record.op == ACCEPT and (numbers is None or record.number in numbers) and is_match(record)
        ]

    def is_match(record: JournalRecord) -> bool:
        if not clauses:
            return True
        header = _decode_accept(record.header)
        return wanted.matches(
            header.sender, header.recipients + original_recipients(header), header.message_id, header.trace
        )

    blocks: Iterable[StoredBlock]
    if wanted.number:
        blocks = filter(None, [archive.block_with(wanted.number)])
    elif mark is not None and not clauses:
        blocks = _marked_blocks(archive, mark, bounds)
    else:
        blocks = archive.blocks(clauses, **bounds)
    found, floor = scan_blocks(scan, "", blocks, matches)
    return [position for position, _ in found], floor


def _marked_blocks(archive: Archive, mark: int, bounds: dict[str, int]) -> Iterator[StoredBlock]:
    """Yield, newest first, the blocks that accept a message with this mark."""
    block = next(archive.blocks((), **bounds), None)
    last = -1 if block is None else block.last
    while numbers := archive.marks(mark, 0, last, limit=1):
        block = next(archive.blocks((), below=numbers[0] + 1), None)
        if block is None:
            return
        yield block
        last = block.first - 1


def read_stories(archive: Archive, numbers: Sequence[int]) -> list[Story]:
    """Return the story of each of the messages with these numbers."""
    stories = {number: Story(number) for number in numbers}
    seen: set[int] = set()
    for block in _blocks_about(archive, numbers):
        if block.last not in seen:
            seen.add(block.last)
            for record in _decode_block(block.data):
                _add_record(stories, record)
    for story in stories.values():
        story.events.sort()
        story.has_failure = any(event.what in _FAILURES for event in story.events)
        if (omitted_count := len(story.events) - EVENTS_MAX) > 0:
            story.omitted_count, story.omitted_index = omitted_count, story.events[_EVENTS_FIRST].index
            del story.events[_EVENTS_FIRST : _EVENTS_FIRST + omitted_count]
    return list(stories.values())


def _blocks_about(archive: Archive, numbers: Sequence[int]) -> Iterator[StoredBlock]:
    block = None
    for number in sorted(numbers):
        if (block is None or number > block.last) and (block := archive.block_with(number)) is not None:
            yield block
    if numbers:
        yield from archive.blocks([_number_terms(numbers)])


def _add_record(stories: dict[int, Story], record: JournalRecord) -> None:
    index = record.number >> ORDINAL_BITS
    if record.op == ACCEPT:
        if (story := stories.get(record.number)) is not None:
            header = _decode_accept(record.header)
            story.acceptance = Acceptance(record.at_ms, record.node, header, record.size_bytes, record.cause)
    elif record.op == OUTCOMES:
        notification = record.number
        for outcome, effect in zip(_decode_outcomes(record.header).outcomes, record.effects, strict=True):
            notification += outcome.bounce_bytes > 0
            if effect and (story := stories.get(outcome.number)) is not None:
                _add_outcome(story, record, outcome, effect, notification)
    elif record.op == HOLD_POISON:
        poison = _decode_poison(record.header)
        if (story := stories.get(poison.number)) is not None:
            story.events.append(StoryEvent(index, 0, record.at_ms, record.node, "held", poison.reason))
    else:
        for number in stories.keys() & (_decode_operator(record.header).numbers or ()):
            stories[number].events.append(StoryEvent(index, 0, record.at_ms, record.node, _OPERATIONS[record.op]))


def _add_outcome(
    story: Story, record: JournalRecord, outcome: commands.FullOutcomeHeader, effect: int, notification: int
) -> None:
    """Add one event for each distinct result of an attempt, and those that follow from it."""
    index, events = record.number >> ORDINAL_BITS, story.events
    ordinals: dict[tuple[int, str, int, str, str, str], list[int]] = {}
    for result in outcome.results:
        key = (result.state, result.reply, result.attempt, result.status, result.server, result.tls)
        ordinals.setdefault(key, []).append(result.ordinal)

    def add(what: str, *details: object, **named: int) -> None:
        place = events[-1].place + 1 if events and events[-1].index == index else 0
        events.append(StoryEvent(index, place, record.at_ms, record.node, what, *details, **named))  # type: ignore[arg-type]

    for (state, reply, *more), recipients in ordinals.items():
        add(STATES[state].value, reply, tuple(recipients), *more, epoch=outcome.epoch)
    if effect & EFFECT_BOUNCED:
        add("notified", notification=notification)
    if effect & EFFECT_DONE:
        add("done")
