"""Caches the mail store's answers about mailboxes, so that mail for known ones is accepted while it is down."""

from __future__ import annotations

import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Final, Protocol

YES_S: Final = 7 * 86_400.0
YES_FRESH_S: Final = 3600.0  # an older answer is refreshed in the background
NO_S: Final = 600.0
YES_BYTES_MAX: Final = 24 * 1024 * 1024  # over 100,000 addresses of typical length
NO_BYTES_MAX: Final = 2 * 1024 * 1024  # remote clients control how many there are
_ENTRY_BYTES: Final = 180  # besides the characters of the address

Answered = Callable[[bool | None], None]


class MailStore(Protocol):
    """The interface to the local mailboxes, implemented by `delivery.mailboxes.Mailboxes`."""

    def route_kind(self, domain: str) -> str:
        """Return the kind of a domain's route: `lmtp`, `maildir`, `smtp`, `discard`, or "" if it has none."""

    def ask(self, address: str, answered: Answered) -> None:
        """Ask the LMTP server whether `address` has a mailbox. The answer is None on a temporary failure.

        `answered` is called once, on the loop, possibly before this returns.
        """


class KnownMailboxes:
    """A cache of which addresses the LMTP servers have a mailbox for."""

    def __init__(self, store: MailStore, *, clock: Callable[[], float] = time.monotonic) -> None:
        self._store = store
        self._clock = clock
        self._yes = _Answers(YES_BYTES_MAX)
        self._no = _Answers(NO_BYTES_MAX)

    def is_fresh(self, key: str) -> bool:
        """True if the store confirmed this mailbox so recently that `ask` would not query it again."""
        answered_at = self._yes.answered_at.get(key)
        return answered_at is not None and self._clock() - answered_at < YES_FRESH_S

    def ask(self, key: str, address: str, answered: Answered) -> None:
        """Like `MailStore.ask`, but cached under `key`, the canonical form of `address`."""
        now = self._clock()
        answered_at = self._yes.answered_at.get(key)
        if answered_at is not None and now - answered_at < YES_S:
            if now - answered_at >= YES_FRESH_S:
                self._store.ask(address, lambda known: self._remember(key, known))
            answered(True)
            return
        answered_at = self._no.answered_at.get(key)
        if answered_at is not None and now - answered_at < NO_S:
            answered(False)
            return

        def on_answer(known: bool | None) -> None:
            self._remember(key, known)
            answered(known)

        self._store.ask(address, on_answer)

    def _remember(self, key: str, known: bool | None) -> None:
        if known is None:
            return
        self._yes.discard(key)
        self._no.discard(key)
        (self._yes if known else self._no).add(key, self._clock())


class _Answers:
    """The time of each cached answer, by canonical address. Beyond `bytes_max` the oldest are dropped."""

    def __init__(self, bytes_max: int) -> None:
        self.answered_at: OrderedDict[str, float] = OrderedDict()
        self._room_bytes = bytes_max

    def add(self, key: str, now: float) -> None:
        self.answered_at[key] = now
        self._room_bytes -= _size_bytes(key)
        while self._room_bytes < 0:
            self.discard(next(iter(self.answered_at)))

    def discard(self, key: str) -> None:
        if self.answered_at.pop(key, None) is not None:
            self._room_bytes += _size_bytes(key)


def _size_bytes(key: str) -> int:
    return _ENTRY_BYTES + len(key) * (1 if key.isascii() else 4)
