"""Confirms permanent recipient refusals with the cluster, because a sender does not retry after a 5yz.

A node's records may be stale: it has just started, is partitioned, or another node has just added an alias. So:

    no answer              before the node has caught up with the cluster once
    5yz                    only if the lookup still refuses after a linearizable read (a round trip to a majority, but
                           no log entry)
    4yz                    if no majority is reachable

Its settings may be stale too. A 5yz becomes a 4yz if another member has a domain or a route that this node lacks for
the address.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from smtpraft.errors import SmtpRaftError
from smtpraft.policy.recipients.lookup import AddressBook
from smtpraft.policy.recipients.result import RecipientAnswer
from smtpraft.protocols.mail.mailbox import split
from smtpraft.runtime.tasks import Tasks
from smtpraft.spool.recordclient import Records

log = logging.getLogger("smtpraft.recipients.confirmed")

ANSWERS_PER_PASS: Final = 32  # each is looked up again, and a thousand sessions may wait for one round
UNCERTAIN: Final = RecipientAnswer("451 4.3.0 Error: the address cannot be looked up, try again later")


class ConfirmedBook:
    """Implements `result.Recipients` on top of an `AddressBook`, and confirms its refusals with a majority."""

    def __init__(
        self, book: AddressBook, records: Records, *, is_known_elsewhere: Callable[[str], bool] = lambda address: False
    ) -> None:
        """`is_known_elsewhere` is True for an address whose domain, or its route, only other members have."""
        self._book = book
        self._is_known_elsewhere = is_known_elsewhere
        self._records = records
        self._waiting: list[Callable[[bool], None]] = []
        self._tasks = Tasks(log, vital=False)
        self._confirming: asyncio.Task[None] | None = None

    @property
    def is_needed(self) -> bool:
        """True if recipients must be looked up. Always True until the node has caught up."""
        return not self._records.has_caught_up or self._book.is_needed

    def is_plain_mailbox(self, address: str) -> bool:
        """True if the node has caught up and `address` needs no lookup; see `result.Recipients`."""
        return self._records.has_caught_up and self._book.is_plain_mailbox(address)

    def is_main_domain(self, domain: str) -> bool:
        """True if the node has caught up and `domain` is no alias domain."""
        return self._records.has_caught_up and self._book.is_main_domain(domain)

    def main_addresses(self, address: str, found: Callable[[tuple[str, ...] | None], None]) -> None:
        """Follow alias domains, once the node has caught up; see `result.Recipients`."""
        if self._records.has_caught_up:
            found(self._book.main_addresses(address))
        else:
            self._confirm(lambda is_current: found(self._book.main_addresses(address) if is_current else None))

    def is_own_address(self, user: str, address: str) -> bool:
        """True if the node has caught up and its records alone let `user` send as `address`."""
        return self._records.has_caught_up and self._book.is_own_address(user, address)

    def find(self, address: str, sender: str, found: Callable[[RecipientAnswer], None], client: str = "") -> None:
        """Look up a recipient, and confirm a permanent refusal before reporting it; see `result.Recipients`."""

        def looked_up(what: RecipientAnswer) -> None:
            if what.refusal.startswith("5"):
                self._find_confirmed(address, sender, found, client)
            else:
                found(what)

        if not self._is_served(address):
            found(UNCERTAIN)
        elif self._records.has_caught_up:
            self._book.find(address, sender, looked_up, client)
        else:
            self._find_confirmed(address, sender, found, client)

    def _find_confirmed(self, address: str, sender: str, found: Callable[[RecipientAnswer], None], client: str) -> None:
        def confirmed(is_current: bool) -> None:
            if is_current and self._is_served(address):
                self._book.find(address, sender, looked_up, client)
            else:
                found(UNCERTAIN)

        def looked_up(what: RecipientAnswer) -> None:
            is_doubtful = what.refusal.startswith("5") and self._is_known_elsewhere(address)
            found(UNCERTAIN if is_doubtful else what)

        self._confirm(confirmed)

    def may_send_as(self, user: str, address: str, found: Callable[[bool | None], None]) -> None:
        """Check whether `user` may send as `address`, and confirm a refusal before reporting it."""

        def looked_up(allowed: bool | None) -> None:
            if allowed is False:
                self._may_send_as_confirmed(user, address, found)
            else:
                found(allowed)

        if self._records.has_caught_up:
            self._book.may_send_as(user, address, looked_up)
        else:
            self._may_send_as_confirmed(user, address, found)

    def _may_send_as_confirmed(self, user: str, address: str, found: Callable[[bool | None], None]) -> None:
        def confirmed(is_current: bool) -> None:
            if is_current:
                self._book.may_send_as(user, address, looked_up)
            else:
                found(None)

        def looked_up(allowed: bool | None) -> None:
            found(None if allowed is False and self._is_known_elsewhere(address) else allowed)

        self._confirm(confirmed)

    def close(self) -> None:
        """Answer all pending lookups with a temporary failure."""
        if self._confirming is not None:
            self._confirming.cancel()
        self._answer(self._waiting, is_current=False)

    def _is_served(self, address: str) -> bool:
        """False if a reload has removed the domain during the client's session. A bare `postmaster` has none."""
        domain = address[1:].partition(":")[0] if address.startswith("@") else split(address)[1]  # see `routed_via`
        return not domain or self._book.serves(domain)

    def _confirm(self, confirmed: Callable[[bool], None]) -> None:
        """Call `confirmed(True)` once the local records include every change committed before this call.

        Call `confirmed(False)` if no majority is reachable.

        All calls made during one round share the next, because remote clients control how many calls there are.
        """
        self._waiting.append(confirmed)
        if self._confirming is None:
            self._confirming = self._tasks.start(self._confirm_all(), "addresses-confirm")

    async def _confirm_all(self) -> None:
        try:
            while self._waiting:
                asked, self._waiting = self._waiting, []
                is_current = False
                try:
                    await self._records.catch_up(with_mail=False)
                    is_current = True
                    while len(asked) > ANSWERS_PER_PASS:
                        self._answer([asked.pop() for _ in range(ANSWERS_PER_PASS)], is_current=True)
                        await asyncio.sleep(0)
                except SmtpRaftError as error:
                    log.info("addresses not confirmed reason=%r", error)
                finally:
                    self._answer(asked, is_current=is_current)
        finally:
            self._confirming = None

    @staticmethod
    def _answer(asked: list[Callable[[bool], None]], *, is_current: bool) -> None:
        while asked:
            asked.pop()(is_current)
