"""What the archives of accepted and of refused mail share: their blocks, their terms, and the scan for a filter."""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Iterable, Iterator, Sequence
from time import monotonic
from typing import Final, NamedTuple, TypeVar

import msgspec

from smtpraft.spool.history.archive import BLOCK_BYTES, NUMBER_MAX, IndexQuery, StoredBlock
from smtpraft.spool.selection import NULL_SENDER, MailQuery, covers, keys_of
from smtpraft.spool.types import DsnRequest, HeaderSummary

SCAN_S: Final = 1.0  # after this time, a node answers with what it has found so far
RECORD_BYTES: Final = 32  # about what a record needs besides its content
SHOWN_RECIPIENTS_MAX: Final = 100
_IPV4_PREFIX: Final = 24  # a search for a wider network reads all blocks
_IPV6_PREFIX: Final = 48

_T = TypeVar("_T")


class Position(NamedTuple):
    """The place of a result in the order of a search, which goes from high to low."""

    at_ms: int
    node: str
    """The node that refused the mail; "" for an accepted message."""
    number: int


NEWEST: Final = Position(NUMBER_MAX, "", NUMBER_MAX)


class Asked(NamedTuple):
    """Some of a message's recipients, and the address or `@domain` by which a search has named them."""

    key: str
    ordinals: frozenset[int]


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
    """Return the terms under which `index_query` finds a block with this mail."""
    return [
        *map("s".__add__, keys_of(senders)),
        *map("r".__add__, keys_of(recipients)),
        *map("m".__add__, map(str.lower, message_ids)),
        *{"t" + trace[:-2] for trace in traces},  # consecutive ids share a term
    ]


def client_terms(users: set[str], client_hosts: set[str]) -> list[str]:
    """Return the terms under which `index_query` finds a block with mail of these logins and clients."""
    return [*map("u".__add__, users), *set(map(_network_term, client_hosts))]


def summary_terms(summaries: Sequence[HeaderSummary]) -> list[str]:
    """Return the terms under which `index_query` finds a block with mail of these authors and keys."""
    authors = keys_of({summary.header_from for summary in summaries if summary.header_from})
    return [*map("f".__add__, authors), *{"k" + summary.key for summary in summaries if summary.key}]


def _network_term(host: str) -> str:
    """Return the term of an address's /24 or /48. It is the same for all text that is no address."""
    if ":" not in host:
        return "c" + host.rpartition(".")[0]
    try:
        return "c" + ipaddress.IPv6Address(host.removeprefix("IPv6:")).packed[: _IPV6_PREFIX // 8].hex()
    except ValueError:
        return "c"


def index_query(wanted: MailQuery) -> IndexQuery:
    """Return the query for the blocks that may have mail that `wanted` matches."""
    clauses = _clauses(wanted, lambda key: key)
    if wanted.user:
        clauses.append(["u" + wanted.user])
    if wanted.client:
        network = ipaddress.ip_network(wanted.client)
        if network.prefixlen >= (_IPV4_PREFIX if network.version == 4 else _IPV6_PREFIX):
            clauses.append([_network_term(str(network.network_address))])
    return IndexQuery(clauses, _clauses(wanted, _older_key))


def _older_key(key: str) -> str:
    """Return a key under which release 0.2.0 has indexed every spelling of `key`: its domain. "" if there is none."""
    _, at, domain = key.rpartition("@")
    return key if key == NULL_SENDER else "" if not at or domain.startswith("[") else at + domain


def _clauses(wanted: MailQuery, indexed: Callable[[str], str]) -> list[list[str]]:
    sender, recipient, domain, either = map(
        indexed, (wanted.sender, wanted.recipient, wanted.domain, wanted.any_address)
    )
    clauses = (
        (sender, ["s" + sender]),
        (recipient, ["r" + recipient]),
        (domain, ["s" + domain, "r" + domain]),
        (wanted.message_id, ["m" + wanted.message_id]),
        (wanted.trace, ["t" + wanted.trace[:-2]]),
        (wanted.key, ["k" + wanted.key]),
        (either, ["s" + either, "r" + either, "f" + either, "m" + wanted.any_message_id, "k" + wanted.any_key]),
    )
    return [terms for value, terms in clauses if value]


def asked_recipients(wanted: MailQuery, sender: str, recipients: Sequence[str], dsn: DsnRequest | None) -> Asked | None:
    """Return the recipients that a search is about. None stands for the whole message, as for its sender."""
    keys = [key for key in (wanted.any_address, wanted.domain) if key and not covers(key, sender)]
    for key in filter(None, (wanted.recipient, *keys)):
        ordinals = {ordinal for ordinal, address in enumerate(recipients) if covers(key, address)}
        for address, reached in dsn.given_addresses().items() if dsn else ():
            ordinals.update(reached if covers(key, address) else ())
        if 0 < len(ordinals) < len(recipients):
            return Asked(key, frozenset(ordinals))
    return None


def shown_recipients(recipients: Sequence[str], asked: Asked | None) -> list[str]:
    """Return the recipients that a result lists. Those that were asked for come first."""
    ordinals = sorted(range(len(recipients)), key=lambda ordinal: asked is None or ordinal not in asked.ordinals)
    return [recipients[ordinal] for ordinal in ordinals[:SHOWN_RECIPIENTS_MAX]]
