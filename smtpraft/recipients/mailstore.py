"""Who has a mailbox in the mail store, as it said lately: so mail for them is taken while it is down."""

from __future__ import annotations

import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Final, Protocol

YES_S: Final = 7 * 86_400.0
YES_FRESH_S: Final = 3600.0  # then it is asked again, and nobody waits for that answer
NO_S: Final = 600.0
YES_BYTES_MAX: Final = 24 * 1024 * 1024  # over 100,000 addresses of usual length
NO_BYTES_MAX: Final = 2 * 1024 * 1024  # strangers choose how many there are
_ENTRY_BYTES: Final = 180  # besides the characters of the address

Answered = Callable[[bool | None], None]


class MailStore(Protocol):
    """Where the mailboxes are: `delivery.mailboxes.Mailboxes`."""

    def keeper(self, domain: str) -> str:
        """Return what keeps the mail of a domain: `lmtp`, `maildir`, `smtp`, `discard`, or "" for nothing."""

    def ask(self, address: str, answered: Answered) -> None:
        """Ask an LMTP server whether an address has a mailbox; None: nobody can say now.

        `answered` is called once, on the loop, perhaps before this returns.
        """


class KnownMailboxes:
    """What a store's LMTP servers said."""

    def __init__(self, store: MailStore, *, clock: Callable[[], float] = time.monotonic) -> None:
        self._store = store
        self._clock = clock
        self._yes = _Answers(YES_BYTES_MAX)
        self._no = _Answers(NO_BYTES_MAX)

    def is_fresh(self, key: str) -> bool:
        """True if the store has named this mailbox so lately that `ask` would not ask it again."""
        said_at = self._yes.said_at.get(key)
        return said_at is not None and self._clock() - said_at < YES_FRESH_S

    def ask(self, key: str, address: str, answered: Answered) -> None:
        """As `MailStore.ask`, of the address whose canonical form is `key`."""
        now = self._clock()
        said_at = self._yes.said_at.get(key)
        if said_at is not None and now - said_at < YES_S:
            if now - said_at >= YES_FRESH_S:
                self._store.ask(address, lambda known: self._remember(key, known))
            answered(True)
            return
        said_at = self._no.said_at.get(key)
        if said_at is not None and now - said_at < NO_S:
            answered(False)
            return

        def heard(known: bool | None) -> None:
            self._remember(key, known)
            answered(known)

        self._store.ask(address, heard)

    def _remember(self, key: str, known: bool | None) -> None:
        if known is None:
            return
        self._yes.discard(key)
        self._no.discard(key)
        (self._yes if known else self._no).add(key, self._clock())


class _Answers:
    """When an answer was given, by canonical address. Beyond `bytes_max` the oldest are dropped."""

    def __init__(self, bytes_max: int) -> None:
        self.said_at: OrderedDict[str, float] = OrderedDict()
        self._room_bytes = bytes_max

    def add(self, key: str, now: float) -> None:
        self.said_at[key] = now
        self._room_bytes -= _size_bytes(key)
        while self._room_bytes < 0:
            self.discard(next(iter(self.said_at)))

    def discard(self, key: str) -> None:
        if self.said_at.pop(key, None) is not None:
            self._room_bytes += _size_bytes(key)


def _size_bytes(key: str) -> int:
    return _ENTRY_BYTES + len(key) * (1 if key.isascii() else 4)
