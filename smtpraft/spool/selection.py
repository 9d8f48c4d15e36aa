# ruff: noqa: S608 -- statements are built from names in this file, never from values
"""Selects mail by Message-ID, address, time and state: the filter, and its query on the queue.

Addresses are compared without regard to case, and domains as A-labels.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple, cast

import apsw
import msgspec

from smtpraft.mail.mailbox import canonical_address, canonical_domain
from smtpraft.spool.commands import STATES
from smtpraft.spool.types import TIME_MAX_MS

NULL_SENDER: Final = "<>"
SCANNED_MESSAGES: Final = 10_000  # in one transaction: some milliseconds

_STATE_CONDITIONS: Final = {
    "waiting": "held = 0",
    "queued": "held = 0 AND due_ms = 0",
    "deferred": "held = 0 AND due_ms > 0",
    "held": "held > 0",
}
STATES_IN_QUEUE: Final = tuple(_STATE_CONDITIONS)
_OPEN_STATES: Final = ", ".join(str(number) for number, state in enumerate(STATES) if not state.final)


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
    """An address or `@domain` of the sender or of a recipient. Mail with `any_message_id` also meets this condition."""
    any_message_id: str = ""

    def matches(self, sender: str, recipients: Iterable[str], message_id: str, trace: str) -> bool:
        """True if the mail meets the conditions other than time, state and number."""
        message_id = message_id.lower()
        if self.message_id not in ("", message_id) or self.trace not in ("", trace):
            return False
        of_sender, of_recipients = keys_of((sender,)), keys_of(recipients)
        return (
            (not self.sender or self.sender in of_sender)
            and (not self.recipient or self.recipient in of_recipients)
            and (not self.domain or self.domain in of_sender or self.domain in of_recipients)
            and (
                not self.any_address
                or self.any_address in of_sender
                or self.any_address in of_recipients
                or self.any_message_id == message_id != ""
            )
        )


def address_key(address: str) -> str:
    """Return the form in which an address, or `@domain`, is compared."""
    if address.isascii():
        return address.lower() or NULL_SENDER
    return "@" + canonical_domain(address[1:]) if address[0] == "@" else canonical_address(address)


def keys_of(addresses: Iterable[str]) -> set[str]:
    """Return the `address_key` of each address, and of its `@domain`."""
    keys = set(map(address_key, addresses))
    keys.update([key[key.rindex("@") :] for key in keys if "@" in key])
    return keys


class Selected(NamedTuple):
    """The result of scanning a part of the queue. A message is given as (time of acceptance, number)."""

    messages: list[tuple[int, int]]
    last_scanned: tuple[int, int] | None
    """The message to continue after; None if the scan has reached the end of its range."""


def select(
    connection: apsw.Connection, wanted: MailQuery, after: int, before: int, limit: int, *, is_search: bool
) -> Selected:
    """Return up to `limit` queued messages with numbers between `after` and `before` that `wanted` matches.

    One call scans `SCANNED_MESSAGES` at most. A search goes from the newest message backwards, and looks at all
    recipients. Otherwise the oldest comes first, and only recipients that still wait count.
    """
    assert wanted.message_id == wanted.trace == "", "the queue does not store these"
    if wanted.number:
        after, before = max(after, wanted.number - 1), min(before, wanted.number + 1)
    order = "ORDER BY id DESC" if is_search else "ORDER BY id"
    values: dict[str, int | str] = {name: getattr(wanted, name) for name in wanted.__struct_fields__}
    values |= {"after": after, "before": before}
    rows = "SELECT accepted_ms, id FROM messages WHERE id > :after AND id < :before"
    with connection:
        edge = _pairs(connection.execute(f"{rows} {order} LIMIT 1 OFFSET {SCANNED_MESSAGES - 1}", values))
        if edge:
            values |= {"after": edge[0][1] - 1} if is_search else {"before": edge[0][1] + 1}
        found = _pairs(connection.execute(f"{rows} AND {_condition(wanted, is_search)} {order} LIMIT {limit}", values))
    return Selected(found, found[-1] if len(found) == limit else edge[0] if edge else None)


def register_functions(connection: apsw.Connection) -> None:
    """Define the SQL function that `select` needs."""
    connection.create_scalar_function("address_key", lambda *values: address_key(str(values[0])), 1, deterministic=True)


def _condition(wanted: MailQuery, is_search: bool) -> str:
    def is_equal(column: str, name: str) -> str:
        key = f"iif(length({column}) = octet_length({column}), lower({column}), address_key({column}))"
        value: str = getattr(wanted, name)
        if value == NULL_SENDER:
            return f"{column} = ''"
        return f"substr({key}, -length(:{name})) = :{name}" if value.startswith("@") else f"{key} = :{name}"

    def has_recipient(name: str) -> str:
        waits = "" if is_search else f" AND state IN ({_OPEN_STATES})"
        return f"EXISTS (SELECT 1 FROM recipients WHERE message = id{waits} AND {is_equal('address', name)})"

    conditions = ["accepted_ms >= :since_ms AND accepted_ms < :until_ms"]
    if wanted.state:
        conditions.append(_STATE_CONDITIONS[wanted.state])
    if wanted.sender:
        conditions.append(is_equal("sender", "sender"))
    if wanted.recipient:
        conditions.append(has_recipient("recipient"))
    either = [name for name in ("domain", "any_address") if getattr(wanted, name)]
    conditions += [f"({is_equal('sender', name)} OR {has_recipient(name)})" for name in either]
    return " AND ".join(conditions)


def _pairs(cursor: apsw.Cursor) -> list[tuple[int, int]]:
    return cast("list[tuple[int, int]]", cursor.fetchall())
