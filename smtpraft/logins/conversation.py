"""What a client and a server say to each other until it is certain who the client is (RFC 4954)."""

from __future__ import annotations

import enum
from collections.abc import Callable
from typing import Protocol

import msgspec


class LoginResult(enum.IntEnum):
    """Where a conversation stands."""

    CHALLENGE = 0
    """The client has to answer `Step.challenge`."""
    WELCOME = 1
    """It is `Step.user`."""
    WRONG = 2
    """Unknown user or wrong password: nobody is told which."""
    MALFORMED = 3
    """What the client said is nothing that this mechanism knows."""
    UNAVAILABLE = 4
    """Nobody can say now: the client is to come again."""


class Step(msgspec.Struct, array_like=True, frozen=True):
    """What a client is told."""

    outcome: LoginResult
    challenge: bytes = b""
    """As it is: whoever sends it writes it in base64."""
    user: str = ""
    """A full address, as it was added."""
    credential: bytes = b""
    """Identifies the password that was used, for `Logins.is_valid`. It reveals nothing of the password."""


class Conversation(Protocol):
    """One attempt of one client."""

    def hear(self, response: bytes | None, heard: Callable[[Step], None]) -> None:
        """Take what the client said; None: it began without a word.

        `heard` is called once, on the loop, perhaps before this returns. After any outcome but CHALLENGE it is over.
        """

    def end(self) -> None:
        """The client gave up, or left. `heard` may still be called."""


class Logins(Protocol):
    """Where people are known."""

    @property
    def mechanisms(self) -> tuple[str, ...]:
        """What EHLO offers: PLAIN, LOGIN, SCRAM-SHA-256. None: nobody can log in now."""

    def converse(self, mechanism: str, client: str) -> Conversation:
        """Begin with one of `mechanisms`; `client` is the address it comes from, `192.0.2.1` or `2001:db8::1`."""

    def is_valid(self, user: str, credential: bytes, found: Callable[[bool | None], None]) -> None:
        """Check that the account and the password of an earlier login still exist, from the node's memory.

        `found` is called once, on the loop, perhaps before this returns; with None if a worker has lost its node.
        """
