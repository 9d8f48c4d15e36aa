"""Whether a user may send as the `From:` of a message, and the warning when a message leaves unsigned for it.

A DKIM signature tells the world that the domain vouches for the author, so a user gets one only for addresses that the
user could also give in MAIL (`Recipients.may_send_as`). Clients in the relay networks are not checked.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from smtpraft.dkim.addresses import UnclearAuthor, authors_of
from smtpraft.dkim.author import header_of
from smtpraft.recipients.result import Recipients

log = logging.getLogger(__name__)

WARN_AGAIN_S: Final = 600.0
WARNED_USERS_MAX: Final = 100  # within that time


class Authorship(NamedTuple):
    """The result of the check. Exactly one field is set."""

    authors: tuple[str, ...] = ()
    """The addresses in `From:`: the user may send as all of them."""
    foreign: str = ""
    """The first address that the user may not send as."""
    unclear: str = ""
    """Why the addresses cannot be determined."""

    @property
    def refusal(self) -> str:
        """The reply to the final dot under `smtp.foreign_from = "refuse"`."""
        return f"550 5.7.1 Error: {self.unclear or 'you may not send as the address in the From: field'}"


def check_authors(
    recipients: Recipients, user: str, blocks: Sequence[bytes], done: Callable[[Authorship | None], None]
) -> None:
    """Call `done` once, perhaps before this returns; with None if an address cannot be looked up now."""
    try:
        authors = authors_of(header_of(blocks)[0])
    except UnclearAuthor as error:
        done(Authorship(unclear=str(error)))
        return

    def ask(index: int) -> None:
        def answered(is_allowed: bool | None) -> None:
            if is_allowed is None:
                done(None)
            elif not is_allowed:
                done(Authorship(foreign=authors[index]))
            elif index + 1 < len(authors):
                ask(index + 1)
            else:
                done(Authorship(authors))

        recipients.may_send_as(user, authors[index], answered)

    ask(0)


class AuthorWarnings:
    """Tells the operator about mail that failed the check, once for each user in ten minutes."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._since = clock()
        self._warned: set[str] = set()

    def warn(self, user: str, authorship: Authorship, *, is_refused: bool) -> None:
        """Log why a message of `user` is unsigned or refused, and the remedy."""
        now = self._clock()
        if not 0 <= now - self._since < WARN_AGAIN_S:
            self._since = now
            self._warned.clear()
        if user in self._warned or len(self._warned) >= WARNED_USERS_MAX:
            return
        self._warned.add(user)
        event = "message refused" if is_refused else "message leaves unsigned"
        if authorship.unclear:
            log.warning("%s user=%r reason=%r: correct the sending program", event, user, authorship.unclear)
        else:
            log.warning(
                "%s user=%r from=%r reason='the user may not send as this From: address':"
                " to allow it, run `smtpraft user grant USER ADDRESS`",
                *(event, user, authorship.foreign),
            )
