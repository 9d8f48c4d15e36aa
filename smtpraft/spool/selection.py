# ruff: noqa: S608 -- statements are built from names in this file, never from values
"""Selects mail by Message-ID, address, login, client, time and state: the filter, and its query on the queue.

`mail.mailbox.is_same_mailbox` decides whether an address matches.

A recipient matches before or after alias expansion. A domain does not include its subdomains, except in `any_address`
with `with_subdomains`. In the queue, mail that was sent to a local alias is found by the alias's full address, not by
`@domain`. A Message-ID, a key and an address in `From:` find only messages that are still in the history.
"""

import ipaddress
from collections.abc import Collection, Iterable
from functools import lru_cache
from typing import Final, NamedTuple, cast

import apsw
import msgspec

from smtpraft.protocols.mail.mailbox import (
    CACHED_MAX,
    canonical_address,
    canonical_domain,
    is_same_mailbox,
    mailbox_names,
    split,
)
from smtpraft.spool.commands import STATE_NUMBERS, STATES
from smtpraft.spool.message import HELD_AS_KEPT, HELD_AS_NOTIFYING, HELD_AS_POISON, Extras
from smtpraft.spool.types import (
    NO_SUMMARY,
    QUARANTINE_STATUS,
    TIME_MAX_MS,
    DsnRequest,
    HeaderSummary,
    MessageInfo,
    RecipientState,
)

NULL_SENDER: Final = "<>"
SCANNED_MESSAGES: Final = 10_000  # in one transaction: some milliseconds

IS_NOT_DELETED: Final = f"state != {STATE_NUMBERS[RecipientState.DELETED]}"
"""SQL, for a row of `recipients`."""
IS_QUARANTINED: Final = (
    f"(held = 1 AND EXISTS (SELECT 1 FROM (SELECT state, last_status FROM recipients WHERE message = id"
    f" AND {IS_NOT_DELETED} ORDER BY ordinal LIMIT 1) WHERE state = 0 AND last_status = '{QUARANTINE_STATUS}'))"
)
"""`MessageInfo.is_quarantined` in SQL, for a row of `messages`."""

_STATE_CONDITIONS: Final = {
    "waiting": "held = 0",
    "queued": "held = 0 AND due_ms = 0",
    "deferred": "held = 0 AND due_ms > 0",
    "held": "held > 0",
    "quarantined": IS_QUARANTINED,
    "poison": f"held = {HELD_AS_POISON}",
    "kept": f"held = {HELD_AS_KEPT}",
}
_HELD_AS: Final = {HELD_AS_POISON: "poison", HELD_AS_NOTIFYING: "notifying", HELD_AS_KEPT: "kept"}
MARKABLE: Final = ("quarantined", "kept", "notifying")
"""The values of `held_as` that a hold leaves as they are. Such a message gets `commands.FLAG_ON_HOLD` instead.

The state machine reads this list, so a change of it needs a new level.
"""
STATES_IN_QUEUE: Final = tuple(_STATE_CONDITIONS)
_OPEN_STATES: Final = ", ".join(str(number) for number, state in enumerate(STATES) if not state.final)
_decode_extras: Final = msgspec.msgpack.Decoder(Extras).decode


class MailQuery(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Conditions that mail must all meet. Addresses and domains are results of `address_key`; "" is no condition."""

    sender: str = ""
    """An address, `@domain`, or `NULL_SENDER`."""
    recipient: str = ""
    """An address or `@domain`."""
    domain: str = ""
    """`@domain`, of the sender or of a recipient."""
    since_ms: int = 0
    until_ms: int = TIME_MAX_MS
    """The first cluster time that is too late."""
    state: str = ""
    message_id: str = ""
    """In its normal form, and in lower case. The queue does not store it, nor `trace`."""
    trace: str = ""
    """The id in our `Received:` line."""
    number: int = 0
    any_address: str = ""
    """An address or `@domain` of the sender, of a recipient, or in `From:`.

    Mail with `any_message_id` or `any_key` also meets this condition.
    """
    with_subdomains: bool = False
    """True if `any_address` is `@domain`, and includes the subdomains."""
    any_message_id: str = ""
    any_key: str = ""
    key: str = ""
    """A result of `normal_key`. The queue does not store it."""
    user: str = ""
    """A result of `login_key`."""
    client: str = ""
    """A result of `network_key`."""
    by_alias: bool = True
    """False if `recipient` is no alias of ours. A client may have named it in ORCPT, for another person's mail."""

    def conditions(self) -> list[str]:
        """Return the names of the conditions that are set, as the API spells them."""
        unset = MailQuery()
        names = [name for name in self.__struct_fields__ if getattr(self, name) != getattr(unset, name)]
        return [name.removesuffix("_ms") for name in names if name != "by_alias"]

    def matches(
        self,
        sender: str,
        recipients: Collection[str],
        message_id: str,
        trace: str,
        user: str = "",
        client_host: str = "",
        summary: HeaderSummary = NO_SUMMARY,
    ) -> bool:
        """True if the mail meets the conditions other than time, state and number."""
        message_id = message_id.lower()
        if self.message_id not in ("", message_id) or self.trace not in ("", trace):
            return False
        if self.key not in ("", summary.key) or not self.matches_client(user, client_host):
            return False
        return (
            (not self.sender or self.sender in keys_of((sender,)))
            and (not self.recipient or self.recipient in keys_of(recipients))
            and (not self.domain or self.domain in keys_of((sender, *recipients)))
            and (
                not self.any_address
                or self.any_message_id == message_id != ""
                or self.any_key == summary.key != ""
                or self._has_any_address((sender, summary.header_from or sender, *recipients))
            )
        )

    def _has_any_address(self, addresses: Iterable[str]) -> bool:
        if self.with_subdomains:
            return _has_domain_within(self.any_address, addresses)
        return self.any_address in keys_of(addresses)

    def matches_client(self, user: str, client_host: str) -> bool:
        """True if mail with this `Envelope.auth` and `Envelope.client_host` meets `user` and `client`."""
        return self.user in ("", user) and (not self.client or _is_in_network(client_host, self.client))


def address_key(address: str) -> str:
    """Return the form in which an address, or `@domain`, is compared. It keeps a `+tag`."""
    if not address:
        return NULL_SENDER
    if address[0] == "@":
        return "@" + canonical_domain(address[1:])
    key = canonical_address(address)
    return '""' + key if address.startswith('""@') else key  # without its quotes it would name the whole domain


def keys_of(addresses: Iterable[str]) -> set[str]:
    """Return each `address_key` that `covers` one of the addresses."""
    mailboxes = mailbox_keys(addresses)
    return mailboxes | domain_keys(mailboxes)


def mailbox_keys(addresses: Iterable[str]) -> set[str]:
    """Return the part of `keys_of` that names mailboxes."""
    keys: set[str] = set()
    for address in addresses:
        # The history calls this for all mail. A plain address takes a quarter of the time this way.
        if address.isascii() and not ('"' in address or "+" in address or address.endswith((".", "]", "@"))):
            keys.add(address.lower() or NULL_SENDER)
        else:
            keys.update(mailbox_names(address), [address_key(address)])
    return keys


def domain_keys(mailboxes: Iterable[str]) -> set[str]:
    """Return `@domain` for each of these `mailbox_keys` that has a domain."""
    return {key[key.rindex("@") :] for key in mailboxes if "@" in key}


def covers(key: str, address: str, with_subdomains: bool = False) -> bool:
    """True if `key`, a result of `address_key`, is the mailbox or the domain of `address`."""
    if with_subdomains:
        return _has_domain_within(key, (address,))
    if key.startswith("@"):
        return canonical_address(address).endswith(key)
    return is_same_mailbox(key, address) if address else key == NULL_SENDER


def matching_ordinals(wanted: MailQuery, info: MessageInfo) -> list[int]:
    """Return the ordinals of the open recipients by which `select` finds a message for `wanted.recipient`.

    An alias does not stand for a target that the message also reaches by another address.
    """
    key = wanted.recipient
    by_alias = set(_aliased(key, info.dsn, False) if wanted.by_alias and not key.startswith("@") else ())
    if by_alias:
        named, others = set[int](), set[int]()
        for expansion in info.expansions():
            (named if covers(key, expansion.address) else others).update(expansion.ordinals)
        if info.provenance is not None:  # without it, the other address may be a client's ORCPT
            by_alias -= named & others
    return [each.ordinal for each in info.open_recipients if each.ordinal in by_alias or covers(key, each.address)]


def _has_domain_within(key: str, addresses: Iterable[str]) -> bool:
    """True if one of the addresses is in the domain of `key`, which is `@domain`, or in a subdomain of it."""
    ends = key, "." + key[1:]
    for address in addresses:
        # A search calls this for all mail of a block. A plain address needs no parsing.
        is_plain = address.isascii() and not address.endswith((".", "]", '"'))
        name = address.lower() if is_plain else canonical_address(address)
        if name.endswith(ends) and "@" in name:
            return True
    return False


def login_key(text: str) -> str:
    """Return a login name as the queue stores it. A `+tag` is part of the name: it may be another account.

    Raises:
        ValueError: `text` is not an address.
    """
    if not all(split(name := text.strip())):
        raise ValueError("must be a login name with its domain, such as ann@example.org")
    return canonical_address(name)


def network_key(text: str) -> str:
    """Return an IP address or network in its normal form. An address literal, as in our own output, is taken too.

    Raises:
        ValueError: `text` is neither, or has host bits behind its prefix.
    """
    written = text.strip().lower().removeprefix("[").removesuffix("]").removeprefix("ipv6:")
    try:
        interface = ipaddress.ip_interface(written)
    except ValueError:
        raise ValueError("must be an IP address or a network, such as 192.0.2.7 or 2001:db8::/48") from None
    network = interface.network
    if int(interface.ip) != int(network.network_address):
        raise ValueError(f"has host bits: write {interface.ip} for the address, or {network} for the network")
    if isinstance(network, ipaddress.IPv6Network) and (mapped := network.network_address.ipv4_mapped) is not None:
        return f"{mapped}/{network.prefixlen - 96}"  # such a client is stored with its IPv4 address
    return str(network)


@lru_cache(maxsize=CACHED_MAX)
def _is_in_network(client_host: str, network: str) -> bool:
    try:
        return ipaddress.ip_address(client_host.removeprefix("IPv6:")) in ipaddress.ip_network(network)
    except ValueError:  # a notification has no client, and one on a Unix socket has no address
        return False


def hold_reason(held: int, is_quarantined: bool, user: str, disabled_logins: Collection[str]) -> str | None:
    """Return why a row of `messages` is held, as the API's `held_as` says it; None if it is not."""
    if not held:
        return None
    if held in _HELD_AS:
        return _HELD_AS[held]
    return "quarantined" if is_quarantined else "disabled" if user in disabled_logins else "operator"


def why_skipped(reason: str | None, is_user_disabled: bool, *, state: str, user: str) -> str:
    """Return why a release skips a message that is held for `reason`, or "". `state` and `user` are of its filter.

    A release by domain or filter is everyday work, and must not deliver viruses or what a thief has sent. So it frees
    only kept mail and what an operator has held, unless its filter names each other reason.
    """
    if reason is None or reason == "notifying":  # there is nothing to release
        return ""
    if reason not in ("operator", "disabled", "kept", state):
        return reason
    return "disabled" if is_user_disabled and not user else ""


class Selected(NamedTuple):
    """The result of scanning a part of the queue. A message is given as (time of acceptance, number)."""

    messages: list[tuple[int, int]]
    last_scanned: tuple[int, int] | None
    """The message to continue after; None if the scan has reached the end of its range."""


def select(
    connection: apsw.Connection,
    wanted: MailQuery,
    after: int,
    before: int,
    limit: int,
    *,
    is_search: bool,
    newest_first: bool = False,
) -> Selected:
    """Return up to `limit` queued messages with numbers between `after` and `before` that `wanted` matches.

    One call scans `SCANNED_MESSAGES` at most. A search goes from the newest message backwards, and looks at all
    recipients. Otherwise only recipients that still wait count, and the oldest comes first unless `newest_first`.

    A recipient also matches by the alias that led to it. Only a search goes by the alias's domain:
    a change of the mail to a domain must spare what that domain forwards elsewhere.
    """
    assert wanted.message_id == wanted.trace == wanted.key == "", "the queue does not store these"
    if wanted.number:
        after, before = max(after, wanted.number - 1), min(before, wanted.number + 1)
    is_backwards = is_search or newest_first
    order = "ORDER BY id DESC" if is_backwards else "ORDER BY id"
    values: dict[str, int | str] = {name: getattr(wanted, name) for name in wanted.__struct_fields__}
    values |= {"after": after, "before": before}
    in_range = "FROM messages WHERE id > :after AND id < :before"
    rows = f"SELECT accepted_ms, id {in_range}"
    with connection:
        edge = _pairs(connection.execute(f"{rows} {order} LIMIT 1 OFFSET {SCANNED_MESSAGES - 1}", values))
        if edge:
            values |= {"after": edge[0][1] - 1} if is_backwards else {"before": edge[0][1] + 1}
        if wanted.client:
            listed = connection.execute(f"SELECT json_group_array(DISTINCT client_host) {in_range}", values).get
            hosts = [host for host in msgspec.json.decode(listed) if _is_in_network(host, wanted.client)]
            values["hosts"] = msgspec.json.encode(hosts).decode()
        condition = _condition(wanted, is_search, has_extras=connection.table_exists(None, "extras"))
        found = _pairs(connection.execute(f"{rows} AND {condition} {order} LIMIT {limit}", values))
    return Selected(found, found[-1] if len(found) == limit else edge[0] if edge else None)


def register_functions(connection: apsw.Connection) -> None:
    """Define the SQL functions that `select` needs."""

    def aliased(*values: apsw.SQLiteValue) -> str:
        try:
            dsn = _decode_extras(cast(bytes, values[1])).dsn
        except msgspec.DecodeError as error:
            raise apsw.CorruptError(f"extras: {error}") from None
        return msgspec.json.encode(_aliased(str(values[0]), dsn, bool(values[2]))).decode()

    def is_covered(*values: apsw.SQLiteValue) -> bool:
        return covers(str(values[0]), str(values[1]), bool(values[2]))

    connection.create_scalar_function("covers", is_covered, 3, deterministic=True)
    connection.create_scalar_function("aliased", aliased, 3, deterministic=True)


def _aliased(key: str, dsn: DsnRequest | None, with_subdomains: bool) -> list[int]:
    """Return the ordinals of the recipients that were named by an address that `key` covers."""
    given = {} if dsn is None else dsn.given_addresses()
    return [ordinal for address in given if covers(key, address, with_subdomains) for ordinal in given[address]]


def _condition(wanted: MailQuery, is_search: bool, *, has_extras: bool) -> str:
    def has_subdomains(name: str) -> bool:
        return name == "any_address" and wanted.with_subdomains

    def is_covered(column: str, name: str) -> str:
        # A call of Python takes the GIL, so SQLite decides alone where the address is written plainly.
        key: str = getattr(wanted, name)
        if key == NULL_SENDER:
            return f"{column} = ''"
        is_unusual = f"length({column}) < octet_length({column}) OR {column} GLOB '*[\"[]*' OR {column} GLOB '*.'"
        if has_subdomains(name):
            ends = f"(:{name}, '.' || substr(:{name}, 2))"
            is_equal = f"(lower(substr({column}, -length(:{name}))) IN {ends} AND instr({column}, '@'))"
        elif key.startswith("@"):
            is_equal = f"lower(substr({column}, -length(:{name}))) = :{name}"
        else:
            is_equal = f"lower({column}) = :{name}"
            end = f"instr(:{name}, '@')"
            is_unusual += f" OR lower(substr({column}, 1, {end})) = substr(:{name}, 1, {end} - 1) || '+'"
        return f"({is_equal} OR (({is_unusual}) AND covers(:{name}, {column}, {has_subdomains(name):d})))"

    def has_recipient(name: str) -> str:
        its = "SELECT 1 FROM recipients WHERE message = id" + ("" if is_search else f" AND state IN ({_OPEN_STATES})")
        by_address = f"EXISTS ({its} AND {is_covered('address', name)})"
        if not (has_extras and wanted.by_alias) or (getattr(wanted, name).startswith("@") and not is_search):
            return by_address
        aliased = f"aliased(:{name}, content, {has_subdomains(name):d})"
        ordinals = f"SELECT value FROM extras, json_each({aliased}) WHERE extras.message = messages.id"
        return f"({by_address} OR EXISTS ({its} AND ordinal IN ({ordinals})))"

    conditions = ["accepted_ms >= :since_ms AND accepted_ms < :until_ms"]
    if wanted.state:
        conditions.append(_STATE_CONDITIONS[wanted.state])
    if wanted.user:
        conditions.append("auth = :user")
    if wanted.client:
        conditions.append("client_host IN (SELECT value FROM json_each(:hosts))")
    if wanted.sender:
        conditions.append(is_covered("sender", "sender"))
    if wanted.recipient:
        conditions.append(has_recipient("recipient"))
    either = [name for name in ("domain", "any_address") if getattr(wanted, name)]
    conditions += [f"({is_covered('sender', name)} OR {has_recipient(name)})" for name in either]
    return " AND ".join(conditions)


def _pairs(cursor: apsw.Cursor) -> list[tuple[int, int]]:
    return cast("list[tuple[int, int]]", cursor.fetchall())
