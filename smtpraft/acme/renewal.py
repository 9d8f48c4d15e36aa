"""Keeps the node's ACME certificate current, and reports why it cannot.

The node always has a certificate: the one that the authority issued last, or else a self-signed one of the same key.
No failure here stops the node or its mail.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import logging
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from smtpraft.acme import schedule
from smtpraft.acme.challenges import AskingNode, Challenges
from smtpraft.acme.listener import ChallengeListener
from smtpraft.acme.messages import FailureKind, IssuedChain, OrderFailure, OrderRequest, quoted
from smtpraft.acme.process import Serve
from smtpraft.acme.store import AcmeStore, OrderSettings
from smtpraft.config import Config, ConfigError
from smtpraft.tls.certificates import ServerCertificate
from smtpraft.types import NodeId

log = logging.getLogger(__name__)

SLEEP_MAX_S: Final = 3600.0  # the clock may be set, or the machine suspended
POLL_S: Final = 2.0  # while the node waits for its port, for its disk, or for members
MEMBERS_NAMED_MAX: Final = 10

RunOrder = Callable[[OrderRequest, Serve], Awaitable[IssuedChain | OrderFailure]]


class Renewal:
    """Orders the certificate of one node, and serves the challenges of all members."""

    def __init__(
        self, config: Config, node: AskingNode, run_order: RunOrder, clock: Callable[[], float] = time.time
    ) -> None:
        """Read the key and the stored certificate. Blocks, so it must run before the node takes part in elections.

        Raises:
            ConfigError: the key or `acme.ca_file` cannot be used.
        """
        self._store = AcmeStore(config.node.data_dir)
        self._settings = self._store.read_settings(config)
        self._stored = self._store.load(self._settings)
        self._issued = self._stored if self._stored is not None and clock() < self._stored.certificate.until else None
        self._challenges: Challenges = Challenges(node, lambda: bool(self._listener.ports))
        self._listener = ChallengeListener(config.acme.listen, self._challenges.find)
        self._run_order = run_order
        self._clock = clock
        self._reloaded = asyncio.Event()
        self._failure: OrderFailure | None = None
        self._retry_at = self._first_failure_at = 0.0  # by the loop's clock
        self._listen_problem = self._save_problem = ""
        self.failures = 0
        """The number of orders that have failed in a row."""
        self.not_serving: list[NodeId] = []
        """The members that did not serve the challenges of the last order, unless it succeeded."""
        self.orders: Counter[str] = Counter(dict.fromkeys(["issued", *(kind.value for kind in FailureKind)], 0))
        """The orders since the start, by result."""

    @property
    def certificate(self) -> ServerCertificate:
        """The certificate to present to clients."""
        return self._issued.certificate if self._issued is not None else self._settings.self_signed

    @property
    def is_issued(self) -> bool:
        """True if `certificate` is from an authority."""
        return self._issued is not None

    @property
    def problem(self) -> str:
        """What keeps the node from getting or keeping its certificate, with the remedy; "" if nothing does."""
        return self._listen_problem or (self._failure.problem if self._failure else self._save_problem)

    @property
    def wait_s(self) -> float:
        """The time until the next order; 0 if one is due or running."""
        return max(self._due_in_s(), self._retry_at - asyncio.get_running_loop().time(), 0.0)

    def read_settings(self, config: Config) -> OrderSettings:
        """Read the files that `config` names, for `configure`. Blocks.

        Raises:
            ConfigError: a file cannot be used.
        """
        return self._store.read_settings(config)

    def configure(self, settings: OrderSettings) -> None:
        """Use `settings` after a reload. An issued certificate stays in use until it has been replaced."""
        self._settings = settings
        self._reloaded.set()

    async def run(self, changed: Callable[[], None]) -> None:
        """Serve challenges and renew until cancelled. Calls `changed` when `certificate` has changed."""
        try:
            while True:
                await self._listen()
                if self._due_in_s() > 0:
                    self._forget_failures()
                elif self.wait_s == 0 and self._listener.ports:
                    await self._order(changed)
                await self._save()
                await self._sleep()
        finally:
            self._listener.close()

    def _due_in_s(self) -> float:
        if self._issued is None or not self._settings.is_met_by(self._issued):
            return 0.0
        return schedule.renewal_time(self._issued.certificate) - self._clock()

    async def _listen(self) -> None:
        problem = await self._listener.open()
        if problem and problem != self._listen_problem:
            log.error("%s", problem)
        self._listen_problem = problem

    async def _sleep(self) -> None:
        """Wait for the next step. End the wait after a failed order if its cause may be gone."""
        kind = self._failure.kind if self._failure is not None else None
        awaits_members = kind is FailureKind.CHALLENGE and bool(self.not_serving)
        sleep_s = min(self.wait_s, SLEEP_MAX_S)
        if awaits_members or self._listen_problem or self._save_problem:
            sleep_s = min(sleep_s, POLL_S) if self._listener.ports else POLL_S
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(sleep_s):
                await self._reloaded.wait()
        if self._reloaded.is_set():
            self._reloaded.clear()
            if kind is not FailureKind.UNUSABLE:  # each such order counts against the weekly limit
                self._retry_at = 0.0
        elif awaits_members and not await self._challenges.share([]):
            self._retry_at = 0.0

    async def _order(self, changed: Callable[[], None]) -> None:
        settings, before = self._settings, self.certificate
        log.info("ordering a certificate names=%s directory=%s", ",".join(settings.names), settings.directory)
        self.not_serving = []
        try:
            failure = await self._attempt(settings)
        except ConfigError as error:
            failure = OrderFailure(FailureKind.UNREACHABLE, str(error))
        except Exception:  # all nodes renew at about the same time: a bug here must not stop them all
            log.exception("the order ended with an unexpected error")
            failure = OrderFailure(FailureKind.UNUSABLE, "an unexpected error; see the log, and please report it")
        self.orders["issued" if failure is None else failure.kind.value] += 1
        if failure is not None:
            self._fail(failure)
        else:
            self._forget_failures()
            fingerprint, until = self.certificate.fingerprint[:16], _timestamp(self.certificate.until)
            renewal = _timestamp(schedule.renewal_time(self.certificate))
            log.info("certificate issued fingerprint=%s until=%s renewal=%s", fingerprint, until, renewal)
        if self.certificate is not before:
            changed()

    async def _attempt(self, settings: OrderSettings) -> OrderFailure | None:
        """Order a certificate, and make it current if it can be used."""
        account_key, csr = await asyncio.to_thread(lambda: (self._store.account_key(), settings.csr()))
        request = OrderRequest(settings.directory, settings.authorities, settings.contact, account_key, csr)
        result = await self._run_order(request, self._serve)
        if isinstance(result, OrderFailure):
            return result
        try:
            issued = await asyncio.to_thread(settings.issued, result.pem, settings.directory)
            if not settings.is_met_by(issued):
                raise ValueError("it lacks some of the names")
        except ValueError as error:
            problem = f"the new certificate cannot be used: {quoted(error)}; ask the authority, then restart the node"
            return OrderFailure(FailureKind.UNUSABLE, problem)
        self._issued = issued
        if schedule.renewal_time(issued.certificate) <= self._clock():
            until = _timestamp(issued.certificate.until)
            problem = f"the new certificate is already due for renewal, as it ends at {until}; correct the clock"
            return OrderFailure(FailureKind.UNUSABLE, problem)
        return None

    async def _serve(self, authorizations: Sequence[str]) -> None:
        self.not_serving = (await self._challenges.share(authorizations))[:MEMBERS_NAMED_MAX]

    def _fail(self, failure: OrderFailure) -> None:
        if failure.kind is FailureKind.CHALLENGE and self.not_serving:
            members = ", ".join(self.not_serving)
            advice = f"Not serving the challenge: {members} (down, without [acme], or without its port)"
            failure = OrderFailure(failure.kind, f"{failure.problem}. {advice}")
        self._failure = failure
        now, failed_at = self._clock(), asyncio.get_running_loop().time()
        if not self.failures:
            self._first_failure_at = failed_at
        self.failures += 1
        issued = self.certificate if self.is_issued else None
        wait_s = schedule.retry_wait_s(failure, self.failures, failed_at - self._first_failure_at, issued, now)
        self._retry_at = failed_at + wait_s
        log.warning(
            "order failed kind=%s failures=%d next_attempt=%s problem=%r",
            failure.kind.value,
            self.failures,
            _timestamp(now + wait_s),
            failure.problem,
        )

    def _forget_failures(self) -> None:
        self._failure, self.failures, self.not_serving, self._retry_at = None, 0, [], 0.0

    async def _save(self) -> None:
        """Store a new certificate. If that fails it is used from memory: ordering again would not help."""
        issued = self._issued
        if issued is None or issued is self._stored:
            return
        try:
            await asyncio.to_thread(self._store.save, issued)
        except OSError as error:
            problem = f"the new certificate cannot be stored: {error.strerror}; check the disk of node.data_dir"
            if problem != self._save_problem:
                log.error("%s", problem)
            self._save_problem = problem
        else:
            self._stored, self._save_problem = issued, ""


def _timestamp(time_s: float) -> str:
    return dt.datetime.fromtimestamp(time_s, dt.UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
