"""What the nodes talk to: the mail store, the mail server of other domains, the name server and the milter.

Each can go away and come back. None loses its reply to a message that it has taken, so none causes a repeat.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import ssl
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from aiosmtpd.lmtp import LMTP
from aiosmtpd.smtp import SMTP

from tests.rig.servers.dns_server import NameServer, Zone

from . import copies, milter
from .addresses import FAR, FAR_HOSTS, HOME, kind_of
from .ledger import Ledger
from .network import EXCHANGER, SERVICES, node_at

LMTP_PORT: Final = 24
MILTER_PORT: Final = 11332


class FarSide:
    """Runs on a thread of its own until the process ends."""

    def __init__(self, ledger: Ledger, tls: ssl.SSLContext, signing_record: str) -> None:
        self._ledger = ledger
        self._signing_record = signing_record
        self._loop = loop = asyncio.new_event_loop()
        self._reader = ThreadPoolExecutor(1, "copies")
        self._open: dict[str, asyncio.Server | asyncio.BaseTransport] = {}
        self._milter_sessions: set[asyncio.StreamWriter] = set()
        store = _Mailboxes(self._take, lambda: "store" in self._open, is_lmtp=True)
        exchanger = _Mailboxes(self._take, lambda: "exchanger" in self._open, is_lmtp=False)
        self._openers: dict[str, Callable[[], Awaitable[asyncio.Server | asyncio.BaseTransport]]] = {
            "store": lambda: loop.create_server(lambda: LMTP(store, hostname="store"), SERVICES, LMTP_PORT),
            "exchanger": lambda: loop.create_server(
                lambda: SMTP(exchanger, hostname=f"mx.{FAR}", tls_context=tls), EXCHANGER, 25
            ),
            "milter": lambda: asyncio.start_server(self._serve_milter, SERVICES, MILTER_PORT),
            "dns": self._open_name_server,
        }
        threading.Thread(target=loop.run_forever, name="far side", daemon=True).start()
        for service in self._openers:
            self._run(self._start(service))

    @contextlib.contextmanager
    def away(self, service: str) -> Iterator[None]:
        self._run(self._stop(service))
        try:
            yield
        finally:
            self._run(self._start(service))

    def wait_recorded(self) -> None:
        """Return when all copies that have arrived are in the ledger."""
        self._reader.submit(lambda: None).result()

    def _run(self, work: Coroutine[Any, Any, None]) -> None:
        asyncio.run_coroutine_threadsafe(work, self._loop).result()

    async def _start(self, service: str) -> None:
        self._open[service] = await self._openers[service]()

    async def _stop(self, service: str) -> None:
        self._open.pop(service).close()
        if service == "milter":
            for writer in self._milter_sessions:
                writer.close()

    async def _serve_milter(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._milter_sessions.add(writer)
        try:
            await milter.serve(reader, writer)
        finally:
            self._milter_sessions.remove(writer)

    async def _open_name_server(self) -> asyncio.BaseTransport:
        server = NameServer()
        far = [f"mx A {EXCHANGER}", '@ TXT "v=spf1 ip4:198.18.0.0/16 -all"']
        far += [f"{host} MX 10 mx.{FAR}." for host in ("@", *FAR_HOSTS)]
        server.add(Zone(FAR, ";".join(far), {}, lambda line: None))
        return (await self._loop.create_datagram_endpoint(lambda: server, (SERVICES, 53)))[0]

    def _take(self, content: bytes, sender: str, mailboxes: list[str], node: str) -> None:
        at_s = time.monotonic()

        def record() -> None:
            try:
                copy = copies.read(content, sender, node, at_s, self._signing_record)
            except Exception as error:  # an executor would keep it to itself
                self._ledger.failures.append(f"a message for {mailboxes} is unreadable: {error!r}")
            else:
                self._ledger.copies.extend([dataclasses.replace(copy, mailbox=each) for each in mailboxes])

        self._reader.submit(record)


class _Mailboxes:
    """An aiosmtpd handler that treats each mailbox as `addresses.py` says."""

    def __init__(
        self, take: Callable[[bytes, str, list[str], str], None], is_there: Callable[[], bool], *, is_lmtp: bool
    ) -> None:
        self._take = take
        self._is_there = is_there
        self._is_lmtp = is_lmtp
        self._deferred: set[tuple[str, str]] = set()

    async def handle_RCPT(self, server: Any, session: Any, envelope: Any, address: str, options: Any) -> str:  # noqa: N802
        if not self._is_there():
            return "421 4.3.2 Shutting down"
        if kind_of(address) not in ("box", "later", "full", "postmaster") or address.endswith(HOME) != self._is_lmtp:
            return "550 5.1.1 No such mailbox"
        envelope.rcpt_tos.append(address)
        return "250 2.1.5 Ok"

    async def handle_DATA(self, server: Any, session: Any, envelope: Any) -> str:  # noqa: N802
        message_id = copies.message_id_of(envelope.content)
        replies = [self._reply(message_id, mailbox) for mailbox in envelope.rcpt_tos]
        if not self._is_lmtp:
            replies = [max(replies)] * len(replies)
        if taken := [each for each, reply in zip(envelope.rcpt_tos, replies, strict=True) if reply.startswith("250")]:
            self._take(envelope.content, envelope.mail_from, taken, node_at(session.peer[0]))
        return "\r\n".join(replies) if self._is_lmtp else replies[0]

    def _reply(self, message_id: str, mailbox: str) -> str:
        if kind_of(mailbox) == "full":
            return "552 5.2.2 Mailbox full"
        if kind_of(mailbox) == "later" and (message_id, mailbox) not in self._deferred:
            self._deferred.add((message_id, mailbox))
            return "451 4.2.0 Try again later"
        return "250 2.0.0 Stored"
