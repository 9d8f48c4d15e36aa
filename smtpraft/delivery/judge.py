"""Judges failed deliveries: whose fault they are, what waits, and what the operator is told. No I/O; nothing is stored.

A reply's digits do not say whom it concerns, and no list of words is complete. So one failure affects only its own
message, and other mail is affected only by a pattern. docs/design.md, "When a delivery fails", has the rules.
"""

from __future__ import annotations

import enum
import random
from collections import Counter
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from smtpraft.delivery.attempt import DATA, END_OF_DATA, MAIL, RCPT, Answer, Concern, Verdict, as_deferral
from smtpraft.delivery.loops import is_loop
from smtpraft.delivery.routes import MX, NO_ROUTE, Destination, Routes
from smtpraft.delivery.smtp import providers
from smtpraft.delivery.smtp.course import Course
from smtpraft.delivery.smtp.session import Server
from smtpraft.protocols.mail.mailbox import TAG_DELIMITER, without_tag
from smtpraft.runtime.cache import put_bounded
from smtpraft.spool.types import Changes, MessageInfo, Recipient

BROKEN_IN_A_ROW: Final = 3
ROW: Final = 5  # messages, or domains at `mx:`
ADDRESSES_MIN: Final = 10
PAUSE_MS_MIN: Final = 1000
PAUSE_MS_MAX: Final = 15 * 60_000  # also the wait that makes a trouble of one message
FORGET_MS: Final = 3_600_000
GIVE_UP_MS: Final = 24 * 3_600_000
IDS_MAX: Final = 100  # for each sender, or destination
REMEMBERED_MAX: Final = 2000  # senders, and failed messages, for each route
REVIEW_STEP: Final = 2000  # senders and failed messages; a route counts as `ROW` of them
LOGIN_NEEDED: Final = 530  # RFC 4954 §6

_NOTIFICATIONS, _STRANGERS = _NOBODY = ("", "<strangers>")  # in the place of a sender


class Words(enum.Enum):
    """What a reply is known to be about."""

    ACCOUNT, ADDRESS, SIZE, LATER, SENDER, UNKNOWN = range(6)  # LATER: greylisting, or a mailbox that is full for now


def words_of(answer: Answer) -> Words:
    """Return what a failure is about, by its status and words alone."""
    text, names_recipient = answer.text, answer.command != MAIL
    if answer.concern is Concern.ACCOUNT:
        return Words.ACCOUNT
    if names_recipient and answer.status in providers.ADDRESS_STATUSES:
        return Words.ADDRESS
    if answer.code < 500 and providers.LATER.search(text):
        return Words.LATER
    if providers.SIZE.search(text):
        return Words.SIZE
    if providers.SENDER.search(text):
        return Words.SENDER
    return Words.ADDRESS if names_recipient and providers.ADDRESS.search(text) else Words.UNKNOWN


def refuses_address(answer: Answer, *, is_relay: bool = False) -> bool:
    """True if a failure says that the recipient's address takes no mail. A relay must say so in known words."""
    if (words := words_of(answer)) is not Words.UNKNOWN or is_relay or providers.RELAYING.search(answer.text):
        return words is Words.ADDRESS
    return answer.status in providers.VAGUE_ADDRESS and answer.command not in (MAIL, DATA, END_OF_DATA)


class Failure(NamedTuple):
    """The failure of one message at one server."""

    message_id: str
    sender: str
    recipient: str
    answer: Answer
    server: Server


def concern_of_all(failures: Sequence[Failure]) -> Concern:
    """Return the narrowest scope that explains all `failures`, which are of different messages and came in a row."""
    if len(failures) < BROKEN_IN_A_ROW:
        return Concern.MESSAGE
    at_mail = [(each.sender, each.answer) for each in failures if each.answer.command == MAIL]
    # RFC 3463 §3.4: X.3.Z is about the mail system.
    if any(not it.code or (it.status[1:4] == ".3." and not (who and who in it.text)) for who, it in at_mail):
        return Concern.SERVER
    if len(at_mail) == len(failures):
        return Concern.SENDER if len({failure.sender for failure in failures}) == 1 else Concern.SERVER
    if len({failure.recipient for failure in failures}) == 1:
        return Concern.RECIPIENT
    if all(failure.answer.command == RCPT and not failure.answer.code for failure in failures):
        return Concern.SERVER
    # By domain, because a mailing list has another sender address for each recipient.
    domains = {failure.sender.rpartition("@")[2].lower() for failure in failures}
    return Concern.SENDER if len(domains) == 1 else Concern.SERVER


class Evidence:
    """The failures of one destination's servers since a transaction ended normally. The caller passes the time."""

    def __init__(self, pause_s: Callable[[], float]) -> None:
        """`pause_s` returns the time between probes for a refused sender, or for other servers that were all down."""
        self._pause_s = pause_s
        self.unanswered: dict[str, Failure] = {}
        """The messages whose retry got no reply to its final dot. Their next attempt begins at another server."""
        self.detours_paused_until = 0.0
        self.clear()

    def clear(self) -> None:
        """Record that a transaction ended normally."""
        self._broken: list[Failure] = []
        self._passed_on: list[Failure] = []
        self._sender_paused_until, self.has_failures = 0.0, False

    def end_pauses(self) -> None:
        """Allow all probes at once."""
        self._sender_paused_until = self.detours_paused_until = 0.0

    def found_no_other(self, now: float) -> None:
        """Record that a detour reached no server."""
        self.detours_paused_until = now + self._pause_s()

    def refusal_of(self, sender: str, now: float) -> Answer | None:
        """Return the answer to defer the mail of `sender` with, if it should not be offered now."""
        return (
            self._broken[-1].answer if now < self._sender_paused_until and self._broken[-1].sender == sender else None
        )

    def ended(
        self, info: MessageInfo, course: Course, now: float, *, is_down: bool, slows: bool
    ) -> tuple[Concern | None, bool]:
        """Return the scope of an attempt's failure, or None if it ended normally; and whether to try its server last.

        `slows`: the `Judge` slows this sender if it keeps failing, so its failures alone stop no other mail.
        """
        if course.first is None:
            return None, False
        server, recipient, answer = course.first
        failure = Failure(info.id, info.sender_for(recipient), recipient.address, answer, server)
        is_silent = course.unanswered is not None and not course.asked
        if is_silent and recipient.attempts:
            put_bounded(self.unanswered, info.id, failure._replace(answer=course.unanswered or answer), IDS_MAX)
        if course.taken_at and server not in course.taken_at and not is_down:
            same_server = [each for each in self._passed_on if each.server == server]
            self.clear()
            self._passed_on = self._with(same_server, failure)
            return Concern.MESSAGE, concern_of_all(self._passed_on) is Concern.SERVER
        if course.served:
            return None, False
        self._broken = broken = self._with(self._broken, failure)
        concern, is_alone = concern_of_all(broken), slows and len({each.sender for each in broken}) == 1
        is_paused = concern is Concern.SENDER and not is_alone and all(each.answer.command == MAIL for each in broken)
        self._sender_paused_until = now + self._pause_s() if is_paused else 0.0
        is_broken = concern is Concern.SERVER
        return Concern.SITE if is_broken and not is_alone else concern, is_broken and is_silent

    def _with(self, failures: list[Failure], failure: Failure) -> list[Failure]:
        self.has_failures = True
        return [*(each for each in failures if each.message_id != failure.message_id), failure][-BROKEN_IN_A_ROW:]


@dataclass(slots=True)
class _Sender:
    """The refusals of one sender at a relay, since its last delivery. While it is slowed, only probes are sent."""

    answer: Answer
    since_ms: int
    at_ms: int
    refused: dict[str, str] = field(default_factory=dict)
    """A refused recipient of each message."""
    pause_ms: int = 0
    until_ms: int = 0
    probe: str = ""


class _Failed(NamedTuple):
    """A message's last failure. `deliveries` is the route's count at that time; `since_ms` began with that count."""

    destination: Destination
    sender: str
    address: str
    answer: Answer
    is_address: bool
    since_ms: int
    deliveries: int

    @property
    def waits(self) -> bool:
        return self.answer.verdict is Verdict.DEFERRED


@dataclass(slots=True)
class _Route:
    senders: dict[str, _Sender] = field(default_factory=dict)
    row: dict[str, str] = field(default_factory=dict)
    """The senders of the last messages that were refused in a row."""
    failed: dict[str, _Failed] = field(default_factory=dict)
    deliveries: int = 0
    delivered_ms: int = 0
    quoted: Answer | None = None
    """It stays while its reason is the commonest, so that an alert keeps its labels."""
    trouble: RouteTrouble | None = None
    """The result of its last review."""

    @property
    def refuses_all(self) -> bool:
        return len(self.row) >= ROW and len(set(self.row.values())) > 1

    def refuses(self, name: str) -> bool:
        sender = self.senders.get(name)
        is_slowed = sender is not None and (sender.pause_ms > 0 or (len(sender.refused) >= ROW and name not in _NOBODY))
        return is_slowed or self.refuses_all


class RouteTrouble(NamedTuple):
    """A route on which mail does not leave. `answer` is the commonest reason."""

    route: Destination
    answer: Answer
    failed: int
    waiting: int
    stops_own_mail: bool
    only_senders: list[str]
    """Not empty if the route takes the mail of others."""


class Judge:
    """One per node. It is told of each attempt that is not a plain success, and of the others while `is_watching`."""

    def __init__(self, now_ms: Callable[[], int], is_own: Callable[[MessageInfo], bool], rng: random.Random) -> None:
        """`is_own` returns True for mail of a user or a trusted client. Call `configure` next."""
        self._now_ms, self._is_own, self._rng = now_ms, is_own, rng
        self._routes: dict[Destination, _Route] = {}
        self._unreviewed: list[Destination] = []
        self._gone: set[str] = set()
        """The messages that no longer wait here. They are collected, because forgetting them visits every route."""
        self.is_watching = False

    def configure(self, routes: Routes, first_retry_s: float) -> None:
        """Forget the routes that have changed, and the mail that has got one."""
        self._relays, self._first_ms = routes.relays, min(round(first_retry_s * 1000), PAUSE_MS_MAX)
        known = {*routes.destinations, NO_ROUTE, *([MX] if routes.has_mx else [])}
        self._routes = {to: route for to, route in self._routes.items() if to in known}
        if unrouted := self._routes.get(NO_ROUTE):
            unrouted.failed = {key: each for key, each in unrouted.failed.items() if not routes.find(each.address)}

    def follow(self, changes: Changes) -> None:
        """Forget the mail that no longer waits here. If an operator retries mail, end the pauses."""
        self._gone.update(changes.done, changes.held, changes.deleted, changes.moved_away)
        if changes.resync or len(self._gone) > REVIEW_STEP:
            self._forget_gone(is_all=changes.resync)
        for route in self._routes.values() if changes.flushed or changes.released else ():
            for sender in route.senders.values():
                sender.pause_ms, sender.until_ms = min(sender.pause_ms, PAUSE_MS_MIN), 0

    def _forget_gone(self, *, is_all: bool = False) -> None:
        for route in self._routes.values() if is_all or self._gone else ():
            for message in list(route.failed) if is_all else route.failed.keys() & self._gone:
                if route.failed[message].waits:
                    del route.failed[message]
        self._gone.clear()

    def heard(self, destination: Destination, answer: Answer) -> Answer:
        """Return a server's refusal as a deferral if it concerns our account or login, or the route lists it."""
        if answer.code < 400:
            return answer
        has_login, is_final = destination.login is not None, answer.verdict is Verdict.FAILED
        is_account = (has_login or destination in self._relays) and providers.ACCOUNT.search(answer.text)
        if is_account and (is_final or answer.concern is not Concern.SESSION):
            return as_deferral(answer)._replace(concern=Concern.ACCOUNT)
        waits = (has_login and answer.code == LOGIN_NEEDED) or is_listed(answer, destination.defer_replies)
        return as_deferral(answer) if is_final and waits else answer

    def slows(self, destination: Destination, info: MessageInfo) -> bool:
        """True if the message counts towards slowing its sender."""
        return destination in self._relays and self._name(info) not in _NOBODY

    def held_back(self, destination: Destination, info: MessageInfo) -> Answer | None:
        """Return the answer to defer a due message with, or None if it may be sent: perhaps as its sender's probe."""
        route, name, now_ms = self._routes.get(destination), self._name(info), self._now_ms()
        if route is None or not route.senders or not route.refuses(name):
            return None
        sender = self._sender(route, name, next(reversed(route.senders.values())).answer)
        if now_ms >= sender.until_ms:
            sender.pause_ms = min(max(2 * sender.pause_ms, PAUSE_MS_MIN), PAUSE_MS_MAX)
            sender.until_ms, sender.probe = now_ms + sender.pause_ms, info.id
        if sender.probe == info.id or self._is_given_up(route, sender, info, sender.answer):
            return None
        code, status = sender.answer.code, sender.answer.status  # the reply itself may name another's recipient
        text = f"not tried, because the relay has failed other mail with {f'{code} {status}' if code else status}"
        return self._deferral(sender, info, Answer(Verdict.DEFERRED, 0, status, text))

    def concluded(
        self, destination: Destination, info: MessageInfo, answered: Sequence[tuple[Recipient, Answer]], seconds: float
    ) -> list[tuple[Recipient, Answer]]:
        """Record an attempt of `seconds` that has delivered nothing. Return its answers as they are to be recorded."""
        route, name = self._routes.setdefault(MX if destination.mx else destination, _Route()), self._name(info)
        self.is_watching, is_relay = True, destination in self._relays
        judged = list(answered)
        if is_relay and (counted := [at for at, (_, answer) in enumerate(judged) if _counts(answer)]):
            sender = self._refused(route, name, info.id, *judged[counted[0]], seconds)
            for at in counted if sender.pause_ms else ():
                if not self._is_given_up(route, sender, info, judged[at][1]):
                    judged[at] = judged[at][0], self._deferral(sender, info, judged[at][1])
        elif is_relay and name in route.senders and (sender := route.senders[name]).probe == info.id:
            is_refused = words_of(judged[0][1]) not in (Words.ADDRESS, Words.SIZE, Words.LATER)
            sender.probe, sender.until_ms = "", self._now_ms() + sender.pause_ms if is_refused else 0
        if name != _NOTIFICATIONS:
            recipient, answer = next((each for each in judged if each[1].wait_ms), judged[0])
            if answer.wait_ms and not answer.command and name in route.senders:  # it was held back
                answer = as_deferral(route.senders[name].answer)
            self._note(route, destination, info.id, name, recipient, answer)
        return judged

    def delivered(self, destination: Destination, info: MessageInfo) -> None:
        """Record that a route has taken a message for any recipient."""
        if (route := self._routes.get(to := MX if destination.mx else destination)) is None:
            return
        route.senders.pop(name := self._name(info), None)
        if name != _NOTIFICATIONS:
            route.deliveries, route.delivered_ms = route.deliveries + 1, self._now_ms()
        if name not in _NOBODY:
            for sender in route.senders.values() if route.refuses_all else ():
                sender.pause_ms = sender.until_ms = 0
            route.row.clear()
        if not route.senders and name != _NOTIFICATIONS:
            del self._routes[to]
            self.is_watching = bool(self._routes)

    def review(self, suspended: Container[str] = ()) -> None:
        """Forget old failures, and judge the routes anew: all, or the next ones up to `REVIEW_STEP`. Call it often."""
        self._forget_gone()
        now_ms, work = self._now_ms(), 0
        self._unreviewed = self._unreviewed or list(self._routes)
        while self._unreviewed and work < REVIEW_STEP:
            to = self._unreviewed.pop()
            if (route := self._routes.get(to)) is None:
                continue
            work += ROW + len(route.senders) + len(route.failed)
            route.senders = {name: each for name, each in route.senders.items() if now_ms - each.at_ms < FORGET_MS}
            route.row = {message: name for message, name in route.row.items() if name in route.senders}
            route.failed = {key: it for key, it in route.failed.items() if it.waits or now_ms - it.since_ms < FORGET_MS}
            route.trouble = _trouble(to, route, suspended, now_ms)
            if not route.senders and not route.failed:
                del self._routes[to]
        self.is_watching = bool(self._routes)

    def troubles(self, suspended: Container[str] = ()) -> list[RouteTrouble]:
        """Review, and return the routes that an operator must know of."""
        self.review(suspended)
        return [route.trouble for route in self._routes.values() if route.trouble is not None]

    def _name(self, info: MessageInfo) -> str:
        """Return the sender that a message counts for. A tag often differs for each message."""
        return info.sender and (without_tag(info.sender.lower(), TAG_DELIMITER) if self._is_own(info) else _STRANGERS)

    def _sender(self, route: _Route, name: str, answer: Answer) -> _Sender:
        if name not in route.senders:
            put_bounded(route.senders, name, _Sender(answer, self._now_ms(), self._now_ms()), REMEMBERED_MAX)
        return route.senders[name]

    def _refused(
        self, route: _Route, name: str, message: str, to: Recipient, answer: Answer, seconds: float
    ) -> _Sender:
        """Count a refusal, and begin or renew its sender's pause if it is to be deferred."""
        defers, sender = route.refuses(name) or answer.concern is Concern.ACCOUNT, self._sender(route, name, answer)
        is_broken = answer.code < 500 and answer.concern is Concern.SESSION
        if name not in _NOBODY and len(sender.refused) < ROW and not is_broken:
            put_bounded(route.row, message, name, ROW)
        put_bounded(sender.refused, message, to.address, IDS_MAX)
        sender.answer, sender.at_ms = answer, self._now_ms()
        if defers and (sender.probe == message or not sender.pause_ms):
            sender.pause_ms = max(sender.pause_ms, PAUSE_MS_MIN, round(seconds * 1000) if is_broken else self._first_ms)
            sender.probe, sender.until_ms = "", sender.at_ms + sender.pause_ms
        return sender

    def _is_given_up(self, route: _Route, sender: _Sender, info: MessageInfo, answer: Answer) -> bool:
        """True if an unknown refusal has lasted for a day, during which the route has taken other mail."""
        since_ms = max(sender.since_ms, info.released_ms or info.accepted_ms)
        is_old = since_ms < route.delivered_ms and self._now_ms() - since_ms >= GIVE_UP_MS
        return is_old and answer.verdict is Verdict.FAILED

    def _deferral(self, sender: _Sender, info: MessageInfo, answer: Answer) -> Answer:
        """Return `answer` as a deferral until the sender's pause ends. Mail for other recipients is due first."""
        left_ms = sender.until_ms - self._now_ms()
        if sender.probe:  # its result is near: wait as long again as it has taken so far
            return as_deferral(answer)._replace(wait_ms=max(PAUSE_MS_MIN, sender.pause_ms - left_ms))
        is_tried = info.id in sender.refused or info.recipients[0].address in sender.refused.values()
        later_ms = round(sender.pause_ms / 20 * (self._rng.random() + is_tried))
        return as_deferral(answer)._replace(wait_ms=max(1, left_ms) + later_ms)

    def _note(self, route: _Route, to: Destination, message: str, name: str, whom: Recipient, answer: Answer) -> None:
        if message in self._gone:  # it is back
            self._forget_gone()
        before, waits = route.failed.pop(message, None), answer.verdict is Verdict.DEFERRED
        is_known = before is not None and before.deliveries == route.deliveries
        is_address = refuses_address(answer, is_relay=to in self._relays)
        is_old = is_address and waits and whom.attempts > 0 and not is_known  # other mail has arrived meanwhile
        if not is_old and words_of(answer) is not Words.LATER and not is_loop(answer):  # other troubles show these
            since_ms = before.since_ms if before and is_known and waits else self._now_ms()
            failed = _Failed(to, name, whom.address.lower(), answer, is_address, since_ms, route.deliveries)
            put_bounded(route.failed, message, failed, REMEMBERED_MAX)


def _counts(answer: Answer) -> bool:
    """True for a relay's refusal, or a broken session, that may concern more than its recipient or message."""
    if answer.wait_ms or answer.concern is Concern.SITE or answer.command not in (MAIL, RCPT, DATA, END_OF_DATA):
        return False
    is_refusal = answer.code >= 500 or answer.concern in (Concern.SESSION, Concern.ACCOUNT)
    return is_refusal and words_of(answer) not in (Words.ADDRESS, Words.SIZE, Words.LATER)


def is_listed(answer: Answer, entries: Sequence[str]) -> bool:
    """True if the reply begins with an entry such as `550 5.4.6` or `5.4.6`, or has one such as `limit` anywhere."""
    if not entries:
        return False
    reply = " ".join(f"{answer.code} {answer.text}".lower().split())
    starts = (
        each
        for text in (reply, reply[4:])
        for each in entries
        if text.startswith(each) and not text[len(each) :][:1].isdigit()
    )
    return any(starts) or any(each in reply for each in entries if not each[0].isdigit())


def _reason(answer: Answer) -> tuple[object, ...]:
    """Return an answer without its addresses and ids."""
    return answer.code, answer.status[1:], *filter(str.isalpha, answer.text[:80].split())


def _trouble(to: Destination, route: _Route, suspended: Container[str], now_ms: int) -> RouteTrouble | None:
    failed = [each for each in route.failed.values() if each.destination.name not in suspended]
    recent = [each for each in failed if each.deliveries == route.deliveries]
    counted = [each for each in recent if not each.is_address]
    is_late = any(each.waits and (to is NO_ROUTE or now_ms - each.since_ms >= PAUSE_MS_MAX) for each in counted)
    if len(counted) < ROW and not is_late:
        slowed = [each for each in failed if each.waits and each.sender != _STRANGERS and route.refuses(each.sender)]
        counted = recent if len({each.address for each in recent if each.is_address}) >= ADDRESSES_MIN else slowed
    if len({each.destination for each in counted}) < (ROW if to.mx else 1):
        return None
    own = {each.sender for each in counted if not each.is_address} - {_STRANGERS}
    if is_partial := route.deliveries > 0 and not route.refuses_all and bool(own) and all(map(route.refuses, own)):
        counted = [each for each in failed if each.sender in own]
    answers, waiting = [each.answer for each in counted], sum(each.waits for each in counted)
    reasons = [_reason(answer) for answer in answers]
    commonest = Counter(reasons).most_common(1)[0][0]
    if route.quoted is None or _reason(route.quoted) != commonest:
        route.quoted = answers[reasons.index(commonest)]
    return RouteTrouble(to, route.quoted, len(counted) - waiting, waiting, bool(own), sorted(own) if is_partial else [])
