"""Who has a mailbox in the mail store, as it said lately: so mail for them is taken while it is down."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final, Protocol

YES_S: Final = 7 * 86_400.0
YES_FRESH_S: Final = 3600.0  # then it is asked again, and nobody waits for that answer
NO_S: Final = 600.0
YES_MAX: Final = 100_000
NO_MAX: Final = 10_000  # strangers choose how many there are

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
        self._yes: dict[str, float] = {}
        """Address, in its canonical form -> when it was said; the oldest first."""
        self._no: dict[str, float] = {}

    def is_fresh(self, key: str) -> bool:
        """True if the store has named this mailbox so lately that `ask` would not ask it again."""
        return key in self._yes and self._clock() - self._yes[key] < YES_FRESH_S

    def ask(self, key: str, address: str, answered: Answered) -> None:
        """As `MailStore.ask`, of the address whose canonical form is `key`."""
        now = self._clock()
        said_at = self._yes.get(key)
        if said_at is not None and now - said_at < YES_S:
            if now - said_at >= YES_FRESH_S:
                self._store.ask(address, lambda known: self._remember(key, known))
            answered(True)
            return
        said_at = self._no.get(key)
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
        self._yes.pop(key, None)
        self._no.pop(key, None)
        said, most = (self._yes, YES_MAX) if known else (self._no, NO_MAX)
        said[key] = self._clock()
        if len(said) > most:
            del said[next(iter(said))]
