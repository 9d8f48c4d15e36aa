"""The checks for the greylist and the recipient limits. Their tables are in the node (`smtpraft.limits`)."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable
from functools import cached_property, partial
from typing import Final

from smtpraft.limits.interface import OVER_LIMIT, Limits
from smtpraft.logins.bans import network_of
from smtpraft.mail.mailbox import canonical_address
from smtpraft.smtp.checks.chain import INTERNAL_ERROR, PASS, SmtpCheck, Verdict, after_lookup
from smtpraft.smtp.policy import client_address
from smtpraft.smtp.state import Client, Transaction

log = logging.getLogger("smtpraft.smtp.limits")

GREYLISTED: Final = "451 4.7.1 Error: greylisted, try again later"
TOO_MANY_OF_USER: Final = "451 4.7.1 Error: this account has reached its limit of recipients per hour, try again later"
TOO_MANY_OF_CLIENT: Final = "451 4.7.1 Error: too many recipients from your address in the last hour, try again later"


class Greylist(SmtpCheck):
    """Defers a stranger's recipient until a client from the same network has retried after `smtp.greylist_s`."""

    def applies_to(self, client: Client) -> bool:
        return self.settings.greylist_s > 0 and _is_stranger(client)

    def rcpt(self, client: Client, envelope: Transaction, address: str) -> Verdict:
        if envelope.spf_passed:
            return PASS  # large senders retry from other networks, so their mail would be hours late
        sender = envelope.mail_from or ""

        def verdict(may_pass: bool | None) -> str:
            if may_pass is None:
                return INTERNAL_ERROR
            if may_pass:
                return PASS
            log.info("deferred filter=greylist client=%s sender=%r recipient=%r", client.client_host, sender, address)
            return GREYLISTED

        triplet = (_greylist_network(client), sender.lower(), canonical_address(address))
        return after_lookup(partial(_limits_of(self).may_pass, *triplet, self.settings.greylist_s), verdict)


class RecipientLimit(SmtpCheck):
    """Defers a recipient if the login, or the stranger's address, has had its recipients for this hour."""

    def applies_to(self, client: Client) -> bool:
        if client.user:
            return self.settings.user_recipients_per_hour > 0 and client.user not in self._unlimited
        return self.settings.client_recipients_per_hour > 0 and _is_stranger(client)

    def rcpt(self, client: Client, envelope: Transaction, address: str) -> Verdict:
        settings = self.settings
        limit = settings.user_recipients_per_hour if client.user else settings.client_recipients_per_hour
        counted = envelope.on_end
        if not isinstance(counted, _CountedRecipients):
            name = client.user or network_of(_address_of(client))
            counted = envelope.on_end = _CountedRecipients(_limits_of(self), client.user != "", name)
        if counted.count > len(envelope.recipients_seen):
            return PASS  # it takes the place of a recipient that a later check has refused
        return after_lookup(partial(counted.take, limit), partial(self._verdict, client, limit))

    @cached_property
    def _unlimited(self) -> frozenset[str]:
        return frozenset(map(canonical_address, self.settings.unlimited_users))

    def _verdict(self, client: Client, limit: int, period: int | None) -> str:
        if period != OVER_LIMIT:
            return INTERNAL_ERROR if period is None else PASS
        if not client.user:
            log.info("deferred filter=client_limit client=%s limit=%d", client.client_host, limit)
            return TOO_MANY_OF_CLIENT
        log.warning(
            "deferred filter=user_limit client=%s user=%r limit=%d: is the password stolen? If not, see "
            "smtp.unlimited_users",
            client.client_host,
            client.user,
            limit,
        )
        return TOO_MANY_OF_USER


class _CountedRecipients:
    """The recipients that were counted for one transaction. As its `on_end`, it gives back those that got no mail."""

    def __init__(self, limits: Limits, is_login: bool, name: str) -> None:
        self._limits = limits
        self._is_login = is_login
        self._name = name
        self._periods: list[int] = []
        self._has_ended = False

    @property
    def count(self) -> int:
        return len(self._periods)

    def take(self, limit: int, done: Callable[[int | None], None]) -> None:
        def taken(period: int | None) -> None:
            if period is not None and period != OVER_LIMIT:
                self._periods.append(period)
                if self._has_ended:  # the client left while it waited
                    self(0)
            done(period)

        self._limits.take_recipient(self._is_login, self._name, limit, taken)

    def __call__(self, accepted_count: int) -> None:
        unused, self._periods = self._periods[accepted_count:], []
        self._has_ended = True
        for period, count in Counter(unused).items():
            self._limits.give_back(self._is_login, self._name, period, count)


def _is_stranger(client: Client) -> bool:
    return not (client.rights.relay or client.needs_login) and client_address(_address_of(client)) is not None


def _address_of(client: Client) -> str:
    return client.client_host.removeprefix("IPv6:")


def _greylist_network(client: Client) -> str:
    """Return the client's /24 or /64. A sender with several servers may retry from a neighbouring address."""
    network = network_of(_address_of(client))
    return network if ":" in network else network.rpartition(".")[0]


def _limits_of(check: SmtpCheck) -> Limits:
    limits = check.services.people.limits
    assert limits is not None, "a server with a greylist or a limit belongs to a node"
    return limits
