"""The clients of a workload: each sends its next message when the last one is answered, and this one is due."""

import asyncio
import itertools
import random
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from benches.system.realmail import network
from benches.system.realmail.https import HttpsSession
from benches.system.realmail.workloads import Filters, Letter, MailPath, Workload, due_times_s
from benches.system.tlsload import trusting_all
from smtpraft.tools.bench.session import BenchSession, SmtpServerAccess, open_session
from smtpraft.tools.bench.suite import BenchFailed

RUN_TIMEOUT_S: Final = 300.0
_RECIPIENTS_AT_ONCE: Final = 50

_Session = BenchSession | HttpsSession


@dataclass
class Timings:
    """The times of one run, by `time.monotonic()`."""

    began_at: float = 0.0
    mail_at: dict[int, float] = field(default_factory=dict)
    """When each message's MAIL command was written, by its number."""
    written_at: dict[int, float] = field(default_factory=dict)
    """When each message's content and final dot were written, by its number."""
    waits_s: list[float] = field(default_factory=list)
    """From then until each 250."""
    since_due_s: list[float] = field(default_factory=list)
    """From the time that each message fell due until its 250. That includes the wait for a free client."""


class Clients:
    """The clients of one run, spread over a system's hosts. Call `connect`, `send` and `quit`, in one event loop."""

    def __init__(self, workload: Workload, hosts: Sequence[str], token: str = "") -> None:
        """`token` is for a workload that is sent by HTTP."""
        self._workload = workload
        self._token = token
        self._servers = [_access(workload, host) for host in hosts]
        self._kept: list[_Session] = []

    async def connect(self) -> None:
        """Open the sessions that are kept: one for each client, and at least one with each host."""
        count = 0 if self._workload.reconnects else max(self._workload.clients, len(self._servers))
        async with asyncio.timeout(RUN_TIMEOUT_S):
            for server in itertools.islice(itertools.cycle(self._servers), count):
                self._kept.append(await self._open(server))

    async def send(self, letters: Sequence[Letter]) -> Timings:
        """Send all messages.

        Raises:
            BenchFailed: a message was not accepted.
        """
        waiting = zip(letters, due_times_s(self._workload, len(letters)), strict=True)
        timings, clients = Timings(time.monotonic()), self._workload.clients
        try:
            async with asyncio.timeout(RUN_TIMEOUT_S), asyncio.TaskGroup() as tasks:
                for client in range(clients):
                    tasks.create_task(self._send_some(waiting, self._kept[client::clients], timings))
        except* (BenchFailed, TimeoutError) as errors:
            raise BenchFailed(f"a message was not accepted: {errors.exceptions[0]!r}") from None
        return timings

    async def quit(self) -> None:
        """End the sessions that were kept."""
        async with asyncio.timeout(RUN_TIMEOUT_S):
            await asyncio.gather(*(session.quit() for session in self._kept))

    async def _open(self, server: SmtpServerAccess) -> _Session:
        if self._workload.by_http:
            return await HttpsSession.open(server.host, self._token, as_json=self._workload.as_json)
        return await open_session(server)

    async def _send_some(
        self, letters: Iterator[tuple[Letter, float]], kept: Sequence[_Session], timings: Timings
    ) -> None:
        rng, sessions, pause_s = random.Random(3), itertools.cycle(kept), self._workload.pause_s
        for letter, due_s in letters:
            due_at = timings.began_at + due_s
            if (early_s := due_at - time.monotonic()) > 0:
                await asyncio.sleep(early_s)
                due_at = min(due_at, time.monotonic())  # the loop's timers may ring a millisecond early
            session = next(sessions) if kept else await self._open(self._servers[letter.number % len(self._servers)])
            content = letter.header + letter.body
            timings.mail_at[letter.number] = time.monotonic()
            written_at = await session.send(letter.sender, letter.recipients, content, orcpt=self._workload.orcpt)
            answered_at = time.monotonic()
            timings.waits_s.append(answered_at - written_at)
            timings.since_due_s.append(answered_at - due_at)
            timings.written_at[letter.number] = written_at
            if not kept:
                await session.quit()
            if pause_s:
                await asyncio.sleep(pause_s * rng.uniform(0.5, 1.5))  # out of step with any timer of the server


async def name_all_mailboxes(host: str) -> None:
    """Have a server look up every mailbox, as it would have after some days of mail."""
    async with asyncio.timeout(RUN_TIMEOUT_S):
        session = await open_session(SmtpServerAccess(host, network.SMTP_PORT, source=network.STRANGER))
        for first in range(0, len(network.MAILBOXES), _RECIPIENTS_AT_ONCE):
            recipients = [f"RCPT TO:<{each}>" for each in network.MAILBOXES[first : first + _RECIPIENTS_AT_ONCE]]
            lines = ["MAIL FROM:<sender@far.test>", *recipients, "RSET"]
            await session.command("".join(f"{line}\r\n" for line in lines).encode(), *["250"] * len(lines))
        await session.quit()


def _access(workload: Workload, host: str) -> SmtpServerAccess:
    tls = trusting_all() if workload.tls_in else None
    source = network.LOCALHOST if workload.path is MailPath.RELAYED else network.STRANGER
    if workload.filters is not Filters.NONE:
        source = network.OUTSIDER
    if workload.path is MailPath.OUTBOUND:
        return SmtpServerAccess(
            host, network.SUBMISSION_PORT, tls, user=network.USER, password=network.PASSWORD, source=source
        )
    return SmtpServerAccess(host, network.SMTP_PORT, tls, source=source)
