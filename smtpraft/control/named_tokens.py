"""Named tokens of the admin API: each has a role, works on every node, and can be revoked alone.

A token is `NAME.SECRET`. The record `api-token/NAME` in `Space.SECRETS` has its SHA-256, which is of no use for
guessing 256 random bits. A restored cluster begins at level 1 with its tokens, so only writing checks the level.
"""

from __future__ import annotations

import hashlib
import hmac
import re
import secrets
from typing import Final

import msgspec
from msgspec import Struct

from smtpraft.features import Feature
from smtpraft.spool.keyvalues import ABSENT
from smtpraft.spool.recordclient import Records
from smtpraft.spool.records import Space

_PREFIX: Final = "api-token/"
_NAME: Final = re.compile(r"[a-z0-9][a-z0-9._-]{0,63}")
_TOKEN: Final = re.compile(_NAME.pattern.encode() + rb"\.[0-9a-f]{64}")


class NamedToken(Struct, frozen=True):
    """What the cluster stores of a token."""

    name: str
    role: str
    login: str
    """With the role `outcomes`: whose events it sees."""
    created: float
    """In seconds since the epoch."""
    sha256: bytes


def token_name(text: str) -> str:
    """Return a name as it is stored, or raise ValueError."""
    if not _NAME.fullmatch(name := text.lower()):
        raise ValueError(f"{text[:80]!a} is not the name of a token: use up to 64 letters, digits, -, _ and .")
    return name


def looks_named(given: bytes) -> bool:
    """True if `given` has the form of a named token."""
    return _TOKEN.fullmatch(given) is not None


class NamedTokens:
    """The tokens as this node knows them."""

    def __init__(self, records: Records) -> None:
        self._records = records

    def get(self, name: str) -> NamedToken | None:
        """Return the token of that name, if there is one."""
        stored = self._records.of(Space.SECRETS).get(_PREFIX + name)
        return None if stored is None else msgspec.msgpack.decode(stored, type=NamedToken)

    def verified(self, given: bytes) -> NamedToken | None:
        """Return the token that a client has sent, or None if it is not valid."""
        token = self.get(given.rpartition(b".")[0].decode("ascii", "replace"))
        return token if token and hmac.compare_digest(hashlib.sha256(given).digest(), token.sha256) else None

    def listed(self) -> list[NamedToken]:
        """Return all tokens, by name."""
        keys = sorted(key for key in self._records.keys(Space.SECRETS) if key.startswith(_PREFIX))
        return [token for key in keys if (token := self.get(key.removeprefix(_PREFIX)))]

    async def add(self, name: str, role: str, login: str, now: float) -> str:
        """Make a token, and return it.

        Raises:
            KeyConflict: the name is taken.
            The other errors of `Records.write`.
        """
        text = f"{name}.{secrets.token_hex(32)}"
        value = msgspec.msgpack.encode(NamedToken(name, role, login, now, hashlib.sha256(text.encode()).digest()))
        await self._records.write(Space.SECRETS, _PREFIX + name, value, expected=ABSENT, level=Feature.NAMED_TOKENS)
        return text

    async def revoke(self, name: str) -> None:
        """Delete a token. Raises what `Records.write` does."""
        await self._records.write(Space.SECRETS, _PREFIX + name, None)
