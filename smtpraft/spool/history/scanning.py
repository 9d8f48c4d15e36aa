"""What the archives of accepted and of refused mail share: their blocks, their terms, and the scan for a filter."""

import ipaddress
from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import accumulate
from operator import attrgetter
from time import monotonic
from typing import Any, Final, NamedTuple

import msgspec

from smtpraft.protocols.mail.mailbox import canonical_address
from smtpraft.spool.history.archive import BLOCK_BYTES, NUMBER_MAX, IndexQuery, StoredBlock
from smtpraft.spool.selection import NULL_SENDER, MailQuery, covers, domain_keys, mailbox_keys
from smtpraft.spool.types import DsnRequest, HeaderSummary

SCAN_S: Final = 1.0  # after this time, a node answers with what it has found so far
RECORD_BYTES: Final = 32  # about what a record needs besides its content
SHOWN_RECIPIENTS_MAX: Final = 100
PARENT_LABELS_MAX: Final = 5  # a search for a longer domain reads the blocks of its parent with this many labels
_IPV4_PREFIX: Final = 24  # a search for a wider network reads all blocks
_IPV6_PREFIX: Final = 48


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


def scan_blocks[T](
    scan: Scan, node: str, blocks: Iterable[StoredBlock], matches: Callable[[StoredBlock], list[tuple[int, int, T]]]
) -> tuple[list[tuple[Position, T]], Position | None]:
    """Return the results in `blocks`, which come newest first, and the lowest position examined; None if all were.

    `matches` returns (time, number, result) for the records of a block that the filter matches, oldest first.
    """
    wanted, end = scan.wanted, monotonic() + SCAN_S
    found: list[tuple[Position, T]] = []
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


def in_blocks[T](records: Sequence[T], sizes: Iterable[int]) -> Iterator[Sequence[T]]:
    """Split `records`, which have these sizes, into the records of each block."""
    totals = list(accumulate(map(RECORD_BYTES.__add__, sizes), initial=0))
    start = 0
    while start < len(records):
        end = bisect_left(totals, totals[start] + BLOCK_BYTES)
        yield records[start:end]
        start = end


def values_of(name: str, rows: Iterable[object]) -> set[Any]:
    """Return the distinct values of an attribute. Every node does this for all mail, so it is no Python loop."""
    return set(map(attrgetter(name), rows))


def terms_of(senders: set[str], recipients: set[str], message_ids: Iterable[str], traces: Iterable[str]) -> list[str]:
    """Return the terms under which `index_query` finds a block with this mail."""
    return [
        *_address_terms("s", senders),
        *_address_terms("r", recipients),
        *map("m".__add__, map(str.lower, message_ids)),
        *{"t" + trace[:-2] for trace in traces},  # consecutive ids share a term
    ]


def client_terms(users: set[str], client_hosts: set[str]) -> list[str]:
    """Return the terms under which `index_query` finds a block with mail of these logins and clients."""
    return [*map("u".__add__, users), *set(map(_network_term, client_hosts))]


def summary_terms(summaries: Collection[HeaderSummary]) -> list[str]:
    """Return the terms under which `index_query` finds a block with mail of these authors and keys."""
    authors, keys = values_of("header_from", summaries) - {""}, values_of("key", summaries) - {""}
    return [*_address_terms("f", authors), *map("k".__add__, keys)]


def _address_terms(role: str, addresses: set[str]) -> list[str]:
    """Return the terms of the mailboxes and their domains in this role, and those of the parent domains in any role."""
    mailboxes = mailbox_keys(addresses)
    domains = domain_keys(mailboxes)
    return [*map(role.__add__, mailboxes | domains), *map("p".__add__, _parent_domains(domains))]


def _parent_domains(domains: set[str]) -> set[str]:
    """Return the indexed parents of these `domain_keys`. Each step drops one label of all distinct names."""
    names = set(map(_indexed_parent, {domain.partition(".")[2] for domain in domains}))
    parents: set[str] = set()
    while names := names - {""}:
        parents |= names
        names = {name.partition(".")[2] for name in names}
    return parents


def _indexed_parent(domain: str) -> str:
    """Return the name under which the index has the subdomains of `domain`: itself, or its last labels."""
    if domain.count(".") < PARENT_LABELS_MAX:
        return domain
    return ".".join(domain.rsplit(".", PARENT_LABELS_MAX)[1:])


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
    older = _clauses(wanted, _older_key)
    if wanted.with_subdomains:
        # Where the index lacks parent domains, only the other conditions can narrow the search.
        within = [*_any_terms(wanted, wanted.any_address), "p" + _indexed_parent(wanted.any_address[1:])]
        return IndexQuery([*clauses, within], older, without_parents=clauses)
    return IndexQuery(clauses, older)


def _older_key(key: str) -> str:
    """Return a key under which release 0.2.0 has indexed every spelling of `key`: its domain. "" if there is none."""
    _, at, domain = key.rpartition("@")
    return key if key == NULL_SENDER else "" if not at or domain.startswith("[") else at + domain


def _clauses(wanted: MailQuery, indexed: Callable[[str], str]) -> list[list[str]]:
    """Return the clauses for addresses, ids and keys, except that for a domain with its subdomains."""
    sender, recipient, domain = map(indexed, (wanted.sender, wanted.recipient, wanted.domain))
    either = "" if wanted.with_subdomains else indexed(wanted.any_address)
    clauses = (
        (sender, ["s" + sender]),
        (recipient, ["r" + recipient]),
        (domain, ["s" + domain, "r" + domain]),
        (wanted.message_id, ["m" + wanted.message_id]),
        (wanted.trace, ["t" + wanted.trace[:-2]]),
        (wanted.key, ["k" + wanted.key]),
        (either, _any_terms(wanted, either)),
    )
    return [terms for value, terms in clauses if value]


def _any_terms(wanted: MailQuery, key: str) -> list[str]:
    return ["s" + key, "r" + key, "f" + key, "m" + wanted.any_message_id, "k" + wanted.any_key]


def asked_recipients(wanted: MailQuery, sender: str, recipients: Sequence[str], dsn: DsnRequest | None) -> Asked | None:
    """Return the recipients that a search is about. None stands for the whole message, as for its sender."""
    keys = [(wanted.recipient, False)] if wanted.recipient else []
    for key, with_subdomains in ((wanted.any_address, wanted.with_subdomains), (wanted.domain, False)):
        if key and not covers(key, sender, with_subdomains):
            keys.append((key, with_subdomains))
    for key, with_subdomains in keys:
        ordinals = {ordinal for ordinal, address in enumerate(recipients) if covers(key, address, with_subdomains)}
        addresses = [recipients[ordinal] for ordinal in ordinals]
        for address, reached in dsn.given_addresses().items() if dsn else ():
            if covers(key, address, with_subdomains):
                ordinals.update(reached)
                addresses.append(address)
        if 0 < len(ordinals) < len(recipients):
            return Asked(_narrowed(key, addresses) if with_subdomains else key, frozenset(ordinals))
    return None


def _narrowed(key: str, addresses: Sequence[str]) -> str:
    """Return the `@domain` that all addresses have, so that the filter `recipient` finds them again; else `key`."""
    first = "@" + canonical_address(addresses[0]).rpartition("@")[2]
    return first if all(covers(first, address) for address in addresses) else key


def shown_recipients(recipients: Sequence[str], asked: Asked | None) -> list[str]:
    """Return the recipients that a result lists. Those that were asked for come first."""
    ordinals = sorted(range(len(recipients)), key=lambda ordinal: asked is None or ordinal not in asked.ordinals)
    return [recipients[ordinal] for ordinal in ordinals[:SHOWN_RECIPIENTS_MAX]]
