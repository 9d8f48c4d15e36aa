"""Decides what the operator is told of each route: the table in docs/failures.md, "What `status` reports". No I/O.

Nothing here changes what is delivered, or when.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Reversible, Sequence
from itertools import islice
from typing import Final, NamedTuple

from smtpraft.delivery.attempt import GONE_STATUS, RecipientResult, deferred
from smtpraft.delivery.judge.deferrals import RETURNS_MAX
from smtpraft.delivery.judge.records import STRANGERS, DatedAnswer, RouteRecord, RouteRecords
from smtpraft.delivery.judge.replies import is_untried
from smtpraft.delivery.judge.share import WINDOW_MS_MAX, Counts, FailedAddress
from smtpraft.delivery.judge.waiting import REPLIES_MAX, SEVERAL, Group, Waiting, WaitingMail
from smtpraft.delivery.routes import NO_ROUTE, Destination

STUCK_SHORT_MS: Final = 30_000
STUCK_LONG_MS: Final = 15 * 60_000
ACCOUNT_MS: Final = 3_600_000
REVIEW_ROUTES: Final = 100  # in one pass of the loop

NO_REPLY: Final = deferred(GONE_STATUS, "no reply yet: the server is silent, or very slow")


class RouteTrouble(NamedTuple):
    """A route on which mail does not leave."""

    route: Destination
    answer: RecipientResult
    """The commonest reason."""
    is_critical: bool
    returned: int
    """Messages, since the last delivery."""
    waiting: int
    share: Counts
    """The window of rule 3 if that holds, and otherwise zeros."""
    only_sender: str
    """A sender that has got words for the account, if the route takes the mail of others."""


class RouteTroubles:
    """The troubles of a node's routes."""

    def __init__(self, records: RouteRecords, waiting: WaitingMail) -> None:
        self._records = records
        self._waiting = waiting
        self._unreviewed: list[Destination] = []
        self._troubles: dict[Destination, RouteTrouble] = {}
        self._aged: dict[Destination, Group] = {}

    def review(self, suspended: Container[str] = ()) -> list[RouteTrouble]:
        """Judge the next `REVIEW_ROUTES` routes anew, and return the troubles of all. Call it often."""
        if not self._unreviewed:
            self._unreviewed = list(self._records.by_route | self._troubles | self._aged)
        routes, self._unreviewed = self._unreviewed[:REVIEW_ROUTES], self._unreviewed[REVIEW_ROUTES:]
        for route in routes:
            record = self._records.by_route.get(route)
            trouble, aged = None, Group()
            if record is not None and route.name not in suspended:
                waiting = self._waiting.on(route)
                trouble = _unrouted(waiting) if route is NO_ROUTE else self._trouble(route, record, waiting)
                aged = _aged(waiting)
            if trouble is None:
                self._troubles.pop(route, None)
            else:
                self._troubles[route] = trouble
            if aged.count:
                self._aged[route] = aged
            else:
                self._aged.pop(route, None)
        return list(self._troubles.values())

    def aged(self) -> tuple[int, RecipientResult]:
        """Return how many messages count for the trouble `ageing`, and the commonest reply of the route with most."""
        most = max(self._aged.values(), key=lambda group: group.count, default=Group())
        return sum(group.count for group in self._aged.values()), _commonest(most.replies)

    def _trouble(self, route: Destination, record: RouteRecord, waiting: Waiting) -> RouteTrouble | None:
        now_ms = self._records.now_ms()
        share = record.share.window(now_ms)
        returned = max(record.returned, record.spent_returns, key=len)
        # Dead domains are normal, so at `mx:` stuck mail counts only while rule 3 holds.
        stuck = waiting.stuck if share.is_failing or not route.mx else Group()
        urgent = waiting.stuck_own if self._records.is_relay(route) else stuck
        short_ago_ms, long_ago_ms = now_ms - STUCK_SHORT_MS, now_ms - STUCK_LONG_MS

        signs: list[Sequence[RecipientResult]] = []  # each with its replies
        if is_account := _has_any(record.refused_senders.values(), since_ms=now_ms - ACCOUNT_MS):
            signs.append(_newest(record.refused_senders.values()))
        if share.is_failing:
            signs.append(_newest(record.share.failures.values()))
        if len(returned) >= RETURNS_MAX and _has_any(returned.values(), since_ms=now_ms - WINDOW_MS_MAX):
            signs.append(_newest(returned.values()))
        if stuck.has(SEVERAL, since_ms=short_ago_ms) or stuck.has(1, since_ms=long_ago_ms):
            signs.append(stuck.replies)
        if not signs:
            return None

        sender = next(reversed(record.refused_senders)) if is_account and record.takes_other_senders else ""
        return RouteTrouble(
            route,
            self._quoted(route, [answer for replies in signs for answer in replies]),
            is_critical=urgent.has(SEVERAL, since_ms=long_ago_ms),
            returned=len(returned),
            waiting=waiting.messages.count,
            share=share if share.is_failing else Counts(),
            only_sender="strangers" if sender == STRANGERS else sender,
        )

    def _quoted(self, route: Destination, answers: Sequence[RecipientResult]) -> RecipientResult:
        """Return the commonest answer. The last one stays if it is alike, so that an alert keeps its labels."""
        answer, before = _commonest(answers), self._troubles.get(route)
        return before.answer if before is not None and _reason(before.answer) == _reason(answer) else answer


def _unrouted(waiting: Waiting) -> RouteTrouble | None:
    """Return a trouble from the first message on that was deferred for lack of a route."""
    if not waiting.messages.replies:
        return None
    answer, is_critical = waiting.messages.replies[0], waiting.stuck_own.count > 0
    return RouteTrouble(NO_ROUTE, answer, is_critical, 0, waiting.messages.count, Counts(), "")


def _aged(waiting: Waiting) -> Group:
    """Return the mail that counts for `ageing`. Own mail counts from one message on: the nodes add theirs up."""
    return waiting.aged_stuck if waiting.aged_stuck.count >= max(SEVERAL, waiting.aged_own.count) else waiting.aged_own


def _has_any(refusals: Reversible[DatedAnswer], *, since_ms: int) -> bool:
    newest = next(reversed(refusals), None)
    return newest is not None and newest.at_ms > since_ms


def _newest(failures: Reversible[DatedAnswer | FailedAddress]) -> list[RecipientResult]:
    return [each.answer for each in islice(reversed(failures), REPLIES_MAX)]


def _commonest(answers: Sequence[RecipientResult]) -> RecipientResult:
    answers = [each for each in answers if not is_untried(each)] or answers or [NO_REPLY]
    reasons = [_reason(answer) for answer in answers]
    return answers[reasons.index(Counter(reasons).most_common(1)[0][0])]


def _reason(answer: RecipientResult) -> tuple[object, ...]:
    """Return an answer without its addresses and ids."""
    return answer.code, answer.status[1:], *filter(str.isalpha, answer.text[:80].split())
