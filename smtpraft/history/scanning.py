"""What the archives of accepted and of refused mail share: their blocks, their terms, and the scan for a filter."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from time import monotonic
from typing import Final, NamedTuple, TypeVar

import msgspec

from smtpraft.history.archive import BLOCK_BYTES, NUMBER_MAX, Clauses, StoredBlock
from smtpraft.spool.selection import MailQuery, keys_of

SCAN_S: Final = 1.0  # after this time, a node answers with what it has found so far
RECORD_BYTES: Final = 32  # about what a record needs besides its content

_T = TypeVar("_T")


class Position(NamedTuple):
    """The place of a result in the order of a search, which goes from high to low."""

    at_ms: int
    node: str
    """The node that refused the mail; "" for an accepted message."""
    number: int


NEWEST: Final = Position(NUMBER_MAX, "", NUMBER_MAX)


class Scan(msgspec.Struct, frozen=True):
    """A request for up to `limit` results below the position `below`."""

    wanted: MailQuery
    below: Position
    limit: int

    def bounds(self, node: str) -> dict[str, int]:
        """Return the arguments of `Archive.blocks` for the archive whose positions have this `node`."""
        below = self.below
        until_ms = min(self.wanted.until_ms, below.at_ms + 1)
        return {"below": below.number if below.node == node and below != NEWEST else NUMBER_MAX, "until_ms": until_ms}


def scan_blocks(
    scan: Scan, node: str, blocks: Iterable[StoredBlock], matches: Callable[[StoredBlock], list[tuple[int, int, _T]]]
) -> tuple[list[tuple[Position, _T]], Position | None]:
    """Return the results in `blocks`, which come newest first, and the lowest position examined; None if all were.

    `matches` returns (time, number, result) for the records of a block that the filter matches, oldest first.
    """
    wanted, end = scan.wanted, monotonic() + SCAN_S
    found: list[tuple[Position, _T]] = []
    for block in blocks:
        for at_ms, number, result in reversed(matches(block)):
            position = Position(at_ms, node, number)
            if position < scan.below and wanted.since_ms <= at_ms < wanted.until_ms:
                found.append((position, result))
                if len(found) == scan.limit:
                    return found, position
        if block.first_ms < wanted.since_ms:
            break
        floor = Position(block.first_ms, node, block.first)
        if floor < scan.below and monotonic() >= end:
            return found, floor
    return found, None


def in_blocks(records: Sequence[_T], sizes: Iterable[int]) -> Iterator[Sequence[_T]]:
    """Split `records`, which have these sizes, into the records of each block."""
    start = size_bytes = 0
    for end, size in enumerate(sizes, 1):
        size_bytes += size + RECORD_BYTES
        if size_bytes >= BLOCK_BYTES:
            yield records[start:end]
            start, size_bytes = end, 0
    if start < len(records):
        yield records[start:]


def terms_of(senders: set[str], recipients: set[str], message_ids: Iterable[str], traces: Iterable[str]) -> list[str]:
    """Return the terms under which `clauses_of` finds a block with this mail."""
    return [
        *map("s".__add__, keys_of(senders)),
        *map("r".__add__, keys_of(recipients)),
        *map("m".__add__, map(str.lower, message_ids)),
        *{"t" + trace[:-2] for trace in traces},  # consecutive ids share a term
    ]


def clauses_of(wanted: MailQuery) -> Clauses:
    """Return the query for the blocks that may have mail that `wanted` matches. It is empty if any block may."""
    clauses = (
        (wanted.sender, ["s" + wanted.sender]),
        (wanted.recipient, ["r" + wanted.recipient]),
        (wanted.domain, ["s" + wanted.domain, "r" + wanted.domain]),
        (wanted.message_id, ["m" + wanted.message_id]),
        (wanted.trace, ["t" + wanted.trace[:-2]]),
        (wanted.any_address, ["s" + wanted.any_address, "r" + wanted.any_address, "m" + wanted.any_message_id]),
    )
    return [terms for value, terms in clauses if value]
