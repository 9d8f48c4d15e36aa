"""Addresses that stand for others: records of the cluster, the same on every node.

    sales@example.org   → anna@example.org, bert@example.org, shop@example.com
    anna@example.org    → anna@example.org, archive@example.org      she keeps a copy
    @example.org        → anna@example.org                           whoever is not known there otherwise

Record, in the space ALIASES: canonical name → MessagePack `[name, [target, …]]`, both as they were typed.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from smtpraft.mail.mailbox import canonical_address, repaired, split
from smtpraft.spool.recordclient import Records
from smtpraft.spool.records import KEPT_RECORDS_MAX, VALUE_BYTES_MAX, Space, SpaceFull

TARGETS_MAX: Final = 1000  # as many as an address may reach
ADDRESS_BYTES_MAX: Final = 320

_DOMAIN: Final = re.compile(r"[^\s@<>\"\x00-\x20]+")

_encode: Final = msgspec.msgpack.Encoder().encode


class AliasError(ValueError):
    """The alias cannot be written, or is not there; the text tells an operator what to do."""


class UnknownAlias(AliasError):
    """There is no such alias, or it does not lead there."""


class Alias(msgspec.Struct, frozen=True):
    """An address and whom it stands for."""

    name: str
    """A full address, or `@example.org`: all others of that domain."""
    targets: list[str]


class _Stored(msgspec.Struct, array_like=True, frozen=True):
    name: str
    targets: list[str]


_decode: Final = msgspec.msgpack.Decoder(_Stored).decode


class Aliases:
    """All aliases. What is read may be some milliseconds old."""

    def __init__(self, records: Records, *, serves: Callable[[str], bool] = lambda domain: True) -> None:
        """`serves` tells whether mail for a domain is taken here: nobody would ever ask for an alias of another."""
        self._records = records
        self._known = records.of(Space.ALIASES)
        self._serves = serves

    def list(self) -> list[Alias]:
        """Return all of them, sorted by domain and name."""
        return [_read(self._known[key]) for key in sorted(self._known, key=lambda key: key.rpartition("@")[::-1])]

    def names(self) -> Sequence[str]:
        """Return the canonical names of all of them, unordered; see `Records.keys`."""
        return self._records.keys(Space.ALIASES)

    def __len__(self) -> int:
        return len(self._known)

    def __contains__(self, key: object) -> bool:
        """True if there is an alias of this name, in its canonical form."""
        return key in self._known

    def targets(self, key: str) -> Sequence[str]:
        """Return whom an alias stands for, by its canonical name. Raises KeyError: there is none."""
        return _decode(self._known[key]).targets

    def get(self, name: str) -> Alias | None:
        """Return the alias of that name, as people write it, or None. Any thread may ask.

        Raises:
            AliasError: it is no name of an alias.
        """
        value = self._known.get(canonical_address(_name(name)))
        return None if value is None else _read(value)

    async def put(self, name: str, targets: Sequence[str]) -> None:
        """Have `name` stand for `targets` from now on, whoever it stood for before.

        Raises:
            AliasError: the name, or a target, is no address.
            KeyConflict: somebody else has changed it at this moment.
            NotYet, NotReplicated, OutcomeUnknown, Stopped: see `Records.write`.
        """
        name = _name(name)
        domain = split(name)[1]
        if not self._serves(domain):
            raise AliasError(f"no mail is taken for {domain}: add it to smtp.local_domains first")
        found = list(dict.fromkeys(map(_address, targets)))
        if not found:
            raise AliasError(f"{name} needs somebody to stand for")
        if len(found) > TARGETS_MAX:
            raise AliasError(f"{name} has {len(found)} targets: an address may reach {TARGETS_MAX} at most")
        value = _encode(_Stored(name, found))
        if len(value) > VALUE_BYTES_MAX:
            raise AliasError(f"the targets of {name} are too long together: divide them among several aliases")
        try:
            await self._write(canonical_address(name), value)
        except SpaceFull:
            raise AliasError(f"there are {KEPT_RECORDS_MAX} aliases, and no more fit: delete some first") from None

    async def delete(self, name: str) -> None:
        """Have `name` stand for nobody.

        Raises:
            UnknownAlias: there is no such alias.
            KeyConflict: somebody else has changed it at this moment.
            NotYet, NotReplicated, OutcomeUnknown, Stopped: see `Records.write`.
        """
        key = canonical_address(_name(name))
        if key not in self._known:
            raise UnknownAlias(f"there is no alias {name}")
        await self._write(key, None)

    async def _write(self, key: str, value: bytes | None) -> None:
        """Write what the caller made of the alias as this node knows it."""
        await self._records.write(Space.ALIASES, key, value, expected=self._records.revision(Space.ALIASES, key))


def _read(value: bytes) -> Alias:
    stored = _decode(value)
    return Alias(stored.name, stored.targets)


def _name(text: str) -> str:
    text = text.strip()
    if text.startswith("@"):
        if not _DOMAIN.fullmatch(text[1:]):
            raise AliasError(f"{text!a} is no domain: write @example.org for all others of a domain")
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
