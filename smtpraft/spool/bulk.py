"""What an operator wants done to many messages at once, in pieces: none keeps the cluster's other work waiting.

The commands are those for single messages and ranges of ids (`commands`). How much one of them touches is decided here,
by who proposes it: bounded in messages and in recipients, since a message with a thousand of them costs as much as a
thousand messages.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from smtpraft.errors import NotReplicated, OutcomeUnknown
from smtpraft.spool import commands
from smtpraft.spool.commands import OPERATOR_BATCH_MAX
from smtpraft.spool.database.reader import Reader
from smtpraft.spool.types import MessageId, id_of_number, number_of

PIECE_MESSAGES: Final = 500
"""Some 15 ms of applying, and fewer than `Changes` tells one by one: the owners need not read their queues again."""
PIECE_RECIPIENTS: Final = 5000
DEADLINE_S: Final = 10.0

Replicate = Callable[[bytes], Awaitable[object]]
Read = Callable[..., Awaitable[list[tuple[int, int]]]]


class BulkProgress(NamedTuple):
    """How far a change of all messages is."""

    changed: int
    after: MessageId | None
    """Go on after this one; None: that was all."""
    through: MessageId
    """Messages with later ids came later, and are not meant."""


class BulkChanges:
    """Holds, releases, deletes and flushes. `read` runs a query of the queue's reader."""

    def __init__(self, replicate: Replicate, reader: Reader, read: Read) -> None:
        self._replicate = replicate
        self._reader = reader
        self._read = read

    async def these(self, op: int, ids: Iterable[MessageId]) -> int:
        """Propose `op` for the messages `ids`; return how many changed."""
        numbers = list(dict.fromkeys(map(number_of, ids)))
        changed = 0
        for at in range(0, len(numbers), PIECE_MESSAGES):
            found = await self._read(self._reader.recipient_counts, numbers[at : at + PIECE_MESSAGES])
            known = {number for number, _ in found}
            # What this node does not know yet may be there all the same.
            unknown = [(number, 1) for number in numbers[at : at + PIECE_MESSAGES] if number not in known]
            for piece in _pieces([*found, *unknown]):
                changed += await self._propose(commands.encode_operator(op, piece))
        return changed

    async def all(self, op: int, after: int, through: int, seconds: float | None = None) -> BulkProgress:
        """Propose `op` for the messages with numbers in (after, through], which this node has applied.

        Stop after about so many `seconds` and one piece at least, or at a failure after that: the result says where.
        """
        loop = asyncio.get_running_loop()
        end = None if seconds is None else loop.time() + seconds
        changed = 0
        first = after
        while found := await self._read(self._reader.recipient_counts_between, after, through, PIECE_MESSAGES):
            for piece in _pieces(found):
                if end is not None and after != first and loop.time() >= end:
                    return BulkProgress(changed, id_of_number(after), id_of_number(through))
                command = commands.encode_operator(op, None, after, piece[-1], OPERATOR_BATCH_MAX)
                try:
                    changed += await self._propose(command)
                except (NotReplicated, OutcomeUnknown):
                    if end is None or after == first:
                        raise
                    return BulkProgress(changed, id_of_number(after), id_of_number(through))
                after = piece[-1]
        return BulkProgress(changed, None, id_of_number(through))

    async def _propose(self, command: bytes) -> int:
        answer = await self._replicate(command)
        assert isinstance(answer, tuple), f"an operator's command was refused: {answer!r}"
        changed: int = answer[0]
        return changed


def _pieces(found: Sequence[tuple[int, int]]) -> Iterator[list[int]]:
    """Yield the numbers of (number, recipients) in pieces of a bounded number of recipients, or of one message."""
    piece: list[int] = []
    recipients = 0
    for number, count in found:
        if piece and recipients + count > PIECE_RECIPIENTS:
            yield piece
            piece, recipients = [], 0
        piece.append(number)
        recipients += count
    if piece:
        yield piece
