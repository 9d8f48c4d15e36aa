"""What has lately become of this node's mail, as far as an operator must know. No I/O, and nothing is stored.

A route *refuses nearly all* mail if it has refused about nine messages of ten, and those are not just a few:

    refusals of a mailbox (unknown, full)   `ADDRESSES_MIN` different addresses
    other refusals at `mx:`                 `MESSAGES_MIN` different domains, because all of `mx:` is one route
    other refusals                          `MESSAGES_MIN` messages

That ends with two deliveries in a row, with one for the sender that was refused, with a change of the routes, or
`FORGET_MS` after the last refusal. Refused notifications do not count: most are for forged senders.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from smtpraft.delivery.addresses import canonical_domain, split
from smtpraft.delivery.attempt import DATA, END_OF_DATA, MAIL, RCPT, Answer, Concern, Verdict
from smtpraft.delivery.routes import MX, Destination, RouteKind
from smtpraft.delivery.smtp.mailboxes import meaning
from smtpraft.protocols.mail.mailboxstate import MailboxState
from smtpraft.runtime.cache import put_bounded
from smtpraft.spool.types import MessageInfo, Recipient

MESSAGES_MIN: Final = 5
ADDRESSES_MIN: Final = 10
FORGET_MS: Final = 3_600_000
DELIVERY_WEIGHT: Final = 9  # one delivery makes up for this many refusals
DOMAINS_MAX: Final = 100

ABOUT_RELAYING: Final = re.compile(r"\brelay(ing)?\b(?![.-]\w|@)|rcpthosts", re.IGNORECASE)
_ABOUT_SENDER: Final = re.compile(r"sender(?![\w.+-]{0,64}@)|send ?as\b|not owned|not verified", re.IGNORECASE)
_SENDER_DETAILS: Final = ("1.7", "1.8", "2.252", "7.60")  # RFC 3463 §3.2; the last two are Microsoft's
_TRANSACTION: Final = (MAIL, RCPT, DATA, END_OF_DATA)


def is_about_sender(answer: Answer) -> bool:
    """True if a server's refusal is about the envelope sender, or about the address in `From:`."""
    detail = answer.status[2:]
    return detail in _SENDER_DETAILS or (detail != "1.1" and _ABOUT_SENDER.search(answer.text) is not None)


@dataclass(slots=True)
class RefusalRun:
    """A route's refusals since it last took mail normally."""

    answer: Answer
    """The last refusal; one of a mailbox only if there was no other."""
    sender: str
    """The sender of the message that got `answer`."""
    at_ms: int = 0
    count: int = 0
    stops_own_mail: bool = False
    """True if mail of a user or a trusted client was refused, and not just for its mailbox."""
    weight: int = 0
    addresses: set[str] = field(default_factory=set)
    others: set[str] = field(default_factory=set)
    """Messages, or the domains at `mx:`. Neither set grows beyond its minimum."""

    @property
    def is_long(self) -> bool:
        """True if the route refuses nearly all mail."""
        return len(self.others) >= MESSAGES_MIN or len(self.addresses) >= ADDRESSES_MIN


class RecentOutcomes:
    """Is told of each attempt that is not a plain success, and of the others while `wants_deliveries` is set."""

    def __init__(self, now_ms: Callable[[], int], is_own: Callable[[MessageInfo], bool], *, has_routes: bool) -> None:
        """`is_own` returns True for mail of a user or a trusted client."""
        self._now_ms = now_ms
        self._is_own = is_own
        self._runs: dict[Destination, RefusalRun] = {}
        self._accounts: dict[Destination, tuple[Answer, set[str]]] = {}
        """By relay: the last reply that was deferred for the account, and some of the messages that got one."""
        self.maildir_domains: dict[str, None] = {}
        """Without routes: the last `DOMAINS_MAX` domains whose mail has gone into the default Maildirs."""
        self.reset(has_routes=has_routes)

    def reset(self, *, has_routes: bool) -> None:
        """Forget everything, because the routes have changed."""
        self._runs.clear()
        self._accounts.clear()
        self.maildir_domains.clear()
        self._has_routes = has_routes
        self._update()

    def refusing(self) -> dict[Destination, RefusalRun]:
        """Return the routes that refuse nearly all mail. Call it now and then: it also forgets old refusals."""
        now_ms = self._now_ms()
        self._runs = {route: run for route, run in self._runs.items() if now_ms - run.at_ms < FORGET_MS}
        self._update()
        return {route: run for route, run in self._runs.items() if run.is_long}

    def account_refusal(self, destination: Destination) -> Answer | None:
        """Return the reply with which a relay has deferred mail for our quota or account, unless it has taken some."""
        answer, messages = self._accounts.get(destination, (None, ()))
        # A reply that only the route's `defer_replies` lists may be about one message.
        return answer if answer and (answer.concern is Concern.ACCOUNT or len(messages) >= MESSAGES_MIN) else None

    def concluded(
        self, destination: Destination, info: MessageInfo, answered: Sequence[tuple[Recipient, Answer]]
    ) -> None:
        """Record an attempt. A message counts as taken if any recipient has it."""
        if delivered := [recipient for recipient, answer in answered if answer.verdict is Verdict.DELIVERED]:
            self.delivered(destination, info.sender)
            if not self._has_routes and destination.transport is RouteKind.MAILDIR:
                for recipient in delivered:
                    put_bounded(self.maildir_domains, canonical_domain(split(recipient.address)[1]), None, DOMAINS_MAX)
            return
        for recipient, answer in answered:
            if not answer.code or answer.command not in _TRANSACTION:
                continue
            if answer.verdict is Verdict.FAILED:
                self._accounts.pop(destination, None)
                if info.sender:
                    self._refused(destination, info, recipient.address, answer)
                break
            if not destination.mx and (answer.concern is Concern.ACCOUNT or answer.code >= 500):
                _, messages = self._accounts.get(destination, (answer, set()))
                self._accounts[destination] = (
                    answer,
                    messages if len(messages) >= MESSAGES_MIN else {*messages, info.id},
                )
                break
        self._update()

    def delivered(self, destination: Destination, sender: str) -> None:
        """Record that a route has taken a message."""
        self._accounts.pop(destination, None)
        route = MX if destination.mx else destination
        if (run := self._runs.get(route)) is not None:
            run.weight -= DELIVERY_WEIGHT
            if run.weight <= 0 or (sender == run.sender and is_about_sender(run.answer)):
                del self._runs[route]
        self._update()

    def _refused(self, destination: Destination, info: MessageInfo, address: str, answer: Answer) -> None:
        run = self._runs.setdefault(MX if destination.mx else destination, RefusalRun(answer, info.sender))
        run.at_ms = self._now_ms()
        run.count += 1
        run.weight = min(run.weight + 1, 2 * DELIVERY_WEIGHT)
        if _is_about_mailbox(answer):
            if len(run.addresses) < ADDRESSES_MIN:
                run.addresses.add(address.lower())
            if run.others:
                return
        else:
            if len(run.others) < MESSAGES_MIN:
                run.others.add(destination.host if destination.mx else info.id)
            run.stops_own_mail = run.stops_own_mail or self._is_own(info)
        run.answer, run.sender = answer, info.sender

    def _update(self) -> None:
        self.wants_deliveries = bool(self._runs or self._accounts or not self._has_routes)


def _is_about_mailbox(answer: Answer) -> bool:
    """True for an unknown, disabled or full mailbox. Some servers say so only after the dot."""
    if is_about_sender(answer) or ABOUT_RELAYING.search(answer.text):
        return False
    return answer.status in ("5.1.1", "5.2.1", "5.2.2") or meaning(answer) is MailboxState.MISSING
