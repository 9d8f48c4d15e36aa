"""Aliases, stored as replicated records, and the operator's commands that change them.

    sales@example.org   → anna@example.org, bert@example.org, shop@example.com
    anna@example.org    → anna@example.org, archive@example.org      Anna keeps a copy
    @example.org        → anna@example.org                           the domain's catch-all

Record, in the space ALIASES: canonical name → MessagePack `[name, [target, …]]`, both as they were typed.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from smtpraft.mail.mailbox import canonical_address, repaired, split
from smtpraft.recipients.expansion import REACHED_MAX, ExpansionError, expanded
from smtpraft.spool.recordclient import Records
from smtpraft.spool.records import KEPT_RECORDS_MAX, VALUE_BYTES_MAX, Space, SpaceFull

TARGETS_MAX: Final = REACHED_MAX
ADDRESS_BYTES_MAX: Final = 320

_DOMAIN: Final = re.compile(r"[^\s@<>\"\x00-\x20]+")

_encode: Final = msgspec.msgpack.Encoder().encode


class AliasError(ValueError):
    """An alias command was rejected and nothing changed. The message tells the operator what to do."""


class UnknownAlias(AliasError):
    """There is no such alias, or it has no such target."""


class Alias(msgspec.Struct, frozen=True):
    """An alias: an address and the addresses that receive its mail."""

    name: str
    """A full address, or `@example.org` for the domain's catch-all."""
    targets: list[str]


class _Stored(msgspec.Struct, array_like=True, frozen=True):
    name: str
    targets: list[str]


_decode: Final = msgspec.msgpack.Decoder(_Stored).decode


class Aliases:
    """All aliases. Reads come from memory and may be some milliseconds old."""

    def __init__(self, records: Records, *, serves: Callable[[str], bool] = lambda domain: True) -> None:
        """`serves(domain)` is True for a local domain; aliases in other domains would never be looked up."""
        self._records = records
        self._known = records.of(Space.ALIASES)
        self._serves = serves

    def list(self) -> list[Alias]:
        """Return all aliases, sorted by domain and name."""
        return [_read(self._known[key]) for key in sorted(self._known, key=lambda key: key.rpartition("@")[::-1])]

    def names(self) -> Sequence[str]:
        """Return the canonical names of all aliases, unordered; see `Records.keys`."""
        return self._records.keys(Space.ALIASES)

    def __len__(self) -> int:
        return len(self._known)

    def __contains__(self, key: object) -> bool:
        """True if there is an alias of this name, in its canonical form."""
        return key in self._known

    def targets(self, key: str) -> Sequence[str]:
        """Return the direct targets of the alias with the canonical name `key`. Raises KeyError if there is none."""
        return _decode(self._known[key]).targets

    def get(self, name: str) -> Alias | None:
        """Return the alias `name`, which need not be canonical, or None. Thread-safe.

        Raises:
            AliasError: `name` is not a valid alias name.
        """
        value = self._known.get(canonical_address(_name(name)))
        return None if value is None else _read(value)

    async def put(self, name: str, targets: Sequence[str]) -> None:
        """Create the alias `name`, or replace its targets.

        Raises:
            AliasError: the name or a target is invalid, or the alias would exceed a limit or reach no mailbox.
            KeyConflict: the alias was changed concurrently.
            LevelTooLow, NotReplicated, OutcomeUnknown, Stopped: see `Records.write`.
        """
        name = _name(name)
        local_part, domain = split(name)
        if local_part == "*":
            raise AliasError(f"* is not a wildcard: write @{domain} for the domain's catch-all")
        if not self._serves(domain):
            raise AliasError(f"no mail is taken for {domain}: add it to smtp.local_domains first")
        found = list(dict.fromkeys(map(_address, targets)))
        if not found:
            raise AliasError(f"{name} needs at least one target")
        if len(found) > TARGETS_MAX:
            raise AliasError(f"{name} has {len(found)} targets: an address may reach {TARGETS_MAX} at most")
        value = _encode(_Stored(name, found))
        if len(value) > VALUE_BYTES_MAX:
            raise AliasError(f"the targets of {name} are too long together: divide them among several aliases")
        key = canonical_address(name)
        self._check_expansion(key, found)
        try:
            await self._write(key, value)
        except SpaceFull:
            raise AliasError(f"there are {KEPT_RECORDS_MAX} aliases, and no more fit: delete some first") from None

    async def delete(self, name: str) -> None:
        """Delete the alias `name`.

        Raises:
            UnknownAlias: there is no such alias.
            KeyConflict: the alias was changed concurrently.
            LevelTooLow, NotReplicated, OutcomeUnknown, Stopped: see `Records.write`.
        """
        key = canonical_address(_name(name))
        if key not in self._known:
            raise UnknownAlias(f"there is no alias {name}")
        await self._write(key, None)

    def _check_expansion(self, key: str, targets: Sequence[str]) -> None:
        """Raise AliasError if mail for the alias `key` would be refused once it has these `targets`.

        Removing targets from an alias that is already unusable is allowed, so that it can be repaired step by step.
        Aliases that name this one are not checked: finding them would mean reading all aliases for each change.
        """
        problem = self._expansion_problem(key, targets)
        if not problem:
            return
        before = self.targets(key) if key in self else ()
        if not (set(targets) < set(before) and self._expansion_problem(key, before)):
            raise AliasError(
                f"{key} would get no mail, because {problem}: change its targets, or the aliases among them"
            )

    def _expansion_problem(self, key: str, targets: Sequence[str]) -> str:
        """Return why the alias `key` cannot be expanded if it has these `targets`; "" if it can."""
        try:
            expanded(
                key,
                lambda name: name == key or name in self,
                lambda name: targets if name == key else self.targets(name),
                self._serves,
            )
        except ExpansionError as error:
            return str(error)
        return ""

    async def _write(self, key: str, value: bytes | None) -> None:
        """Write the record, provided that it is still at the revision that this node knows."""
        await self._records.write(Space.ALIASES, key, value, expected=self._records.revision(Space.ALIASES, key))


def _read(value: bytes) -> Alias:
    stored = _decode(value)
    return Alias(stored.name, stored.targets)


def _name(text: str) -> str:
    text = text.strip()
    if text.startswith("@"):
        if not _DOMAIN.fullmatch(text[1:]):
            raise AliasError(f"{text!a} is not a domain: write @example.org for a domain's catch-all")
        return text
    return _address(text)


def _address(text: str) -> str:
    try:
        address = repaired(text)
    except ValueError as error:
        raise AliasError(str(error)) from None
    if not split(address)[1]:
        raise AliasError(f"{address!a} has no domain: write the whole address, as in anna@example.org")
    if len(address.encode()) > ADDRESS_BYTES_MAX:
        raise AliasError(f"{address[:40]!a}... is longer than an address may be")
    return address
