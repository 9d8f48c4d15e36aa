"""The servers that real mail is delivered to: the mail store, the smart hosts, a program and all domains' servers.

They run in one process of their own, store nothing, and note each recipient's arrival. `account` compares these notes
with what was sent.
"""

import asyncio
import multiprocessing
import os
import re
import ssl
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final, NamedTuple, cast
from urllib.parse import unquote

import uvloop

from benches.system.realmail import network
from benches.system.realmail.workloads import ID_FIELD, Letter
from benches.system.tlsload import tls_group
from smtpraft.protocols.tls import groups
from smtpraft.tools.bench.suite import BenchFailed
from smtpraft.tools.demo.sink import BACKLOG, SinkSession

DELIVERY_TIMEOUT_S: Final = 90.0
HEAD_BYTES: Final = 4096  # enough for the fields that are added on the way, and our own
_POLL_S: Final = 0.01  # the cores count as idle until the next poll
_NUMBER: Final = re.compile(re.escape(ID_FIELD) + rb"(\d+)@")
_CONTENT_LENGTH: Final = re.compile(rb"(?im)^Content-Length: *(\d+)")
_RCPT_TO: Final = re.compile(rb"(?im)^Rcpt-To: *([^\r]*)")
_MAILBOXES: Final = frozenset(network.MAILBOXES)


class Arrival(NamedTuple):
    """The delivery of a message to one recipient."""

    number: int
    """The message's number; -1 if it is not one of ours, such as a bounce."""
    recipient: str
    at: float
    """`time.monotonic()`, which all processes share."""
    size_bytes: int
    is_signed: bool
    is_encrypted: bool
    is_verified: bool = False
    """True if its header says that it passed SPF, DKIM and DMARC."""


Listen = Callable[[list[Arrival], ssl.SSLContext], Awaitable[None]]
"""Starts servers that append to the list, and may offer TLS with the context."""


class Receiver:
    """The process of the receiving servers."""

    def __init__(self, certificate: Path, listen: Listen | None = None) -> None:
        """With `listen`, the process runs other servers in place of those of `network`."""
        self._pipe, theirs = multiprocessing.Pipe()
        forking = multiprocessing.get_context("fork")
        forking.Process(target=lambda: uvloop.run(_serve(theirs, certificate, listen)), daemon=True).start()
        theirs.close()
        self._ask("arrived")

    def wait_arrived(self, count: int) -> None:
        """Wait until `count` arrivals are there to `take`, or until the time for them is over."""
        deadline = time.monotonic() + DELIVERY_TIMEOUT_S
        while self._ask("arrived") < count and time.monotonic() < deadline:
            time.sleep(_POLL_S)

    def disconnect(self) -> None:
        """Close the idle connections to all domains' mail servers."""
        self._ask("disconnect")

    def take(self) -> list[Arrival]:
        """Return the arrivals since the last call."""
        self._pipe.send("take")
        return list(self._pipe.recv())

    def _ask(self, question: str) -> int:
        self._pipe.send(question)
        return int(self._pipe.recv())


def account(
    sent: Sequence[Letter], arrivals: Sequence[Arrival], *, signed: bool, encrypted: bool, verified: bool = False
) -> None:
    """Check that every recipient got its message exactly once, whole, and signed, encrypted and verified as stated.

    Raises:
        BenchFailed: that is not so.
    """
    expected = Counter((letter.number, recipient) for letter in sent for recipient in letter.recipients)
    arrived = Counter((arrival.number, arrival.recipient) for arrival in arrivals)
    sizes = {letter.number: len(letter.header) + len(letter.body) for letter in sent}
    faults = {
        "missing": (expected - arrived).total(),
        "repeated or never sent": (arrived - expected).total(),
        "truncated": sum(arrival.size_bytes < sizes.get(arrival.number, 0) for arrival in arrivals),
        "unsigned" if signed else "signed": sum(arrival.is_signed != signed for arrival in arrivals),
        "in clear text" if encrypted else "encrypted": sum(arrival.is_encrypted != encrypted for arrival in arrivals),
        "unverified": sum(verified and not arrival.is_verified for arrival in arrivals),
    }
    if found := [f"{count} {fault}" for fault, count in faults.items() if count]:
        raise BenchFailed(f"of {expected.total()} deliveries: {', '.join(found)}")


class ReceivingSession(SinkSession):
    """An SMTP or LMTP session that appends to `arrivals`. With LMTP, only the suite's mailboxes exist."""

    def __init__(self, arrivals: list[Arrival], tls: ssl.SSLContext | None = None) -> None:
        super().__init__(tls=tls)
        self._arrivals = arrivals
        self._is_lmtp = False
        self._head = b""
        self._size_bytes = 0

    def _take_command(self, replies: list[bytes]) -> bool:
        line, found, rest = self._buffer.partition(b"\r\n")
        verb = line[:4].upper() if found else b""
        if verb == b"LHLO":
            self._is_lmtp, self._buffer = True, b"EHLO" + self._buffer[4:]
        if verb != b"RCPT":
            return super()._take_command(replies)
        self._buffer = rest
        recipient = line.partition(b"<")[2].partition(b">")[0].decode()
        if self._is_lmtp and recipient not in _MAILBOXES:
            replies.append(b"550 5.1.1 No such mailbox\r\n")
        else:
            self._recipients.append(recipient)
            replies.append(b"250 2.1.5 Ok\r\n")
        return True

    def _take_content(self, replies: list[bytes]) -> bool:
        before, recipients = self._buffer, self._recipients
        is_complete = super()._take_content(replies)
        taken_bytes = max(0, len(before) - len(self._buffer))
        self._head += before[: min(taken_bytes, HEAD_BYTES - len(self._head))]
        self._size_bytes += taken_bytes
        if is_complete:
            number = _NUMBER.search(self._head)
            facts = (time.monotonic(), self._size_bytes - len(b"\r\n.\r\n"), b"\nDKIM-Signature:" in self._head)
            is_encrypted = self._transport.get_extra_info("ssl_object") is not None
            is_verified = all(result in self._head for result in (b"spf=pass", b"dkim=pass", b"dmarc=pass"))
            self._arrivals += [
                Arrival(int(number[1]) if number else -1, to, *facts, is_encrypted, is_verified) for to in recipients
            ]
            self._head, self._size_bytes = b"", 0
            if self._is_lmtp:
                replies += replies[-1:] * (len(recipients) - 1)  # RFC 2033 §4.2
        return is_complete


class SmartHostSession(ReceivingSession):
    """Also offers DSN, and accepts any login. With `only_sender`, it refuses all other senders."""

    def __init__(self, arrivals: list[Arrival], tls: ssl.SSLContext | None = None, only_sender: str = "") -> None:
        super().__init__(arrivals, tls)
        self._mail = f"MAIL FROM:<{only_sender}".encode()

    def _take_command(self, replies: list[bytes]) -> bool:
        command = self._buffer
        if not super()._take_command(replies):
            return False
        match command[:4]:
            case b"EHLO":
                replies[-1] = replies[-1].replace(b"\r\n", b"\r\n250-DSN\r\n250-AUTH PLAIN\r\n", 1)
            case b"AUTH":
                replies[-1] = b"235 2.7.0 Ok\r\n"
            case b"MAIL" if not command.startswith(self._mail):
                replies.pop()
                return self._end(replies, b"550 5.7.1 Not your address\r\n")
        return True


class ProgramSession(asyncio.Protocol):
    """An HTTP connection that appends to `arrivals`. It does as little for a message as `ReceivingSession`."""

    def __init__(self, arrivals: list[Arrival]) -> None:
        self._arrivals = arrivals
        self._header = b""  # of the request, while that is incomplete
        self._recipients: list[str] = []  # empty between requests
        self._head = b""  # of the body
        self._size_bytes = 0
        self._left_bytes = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        """A client sends its next request only after the answer, so `data` never has parts of two."""
        if not self._recipients:
            self._header, is_complete, data = (self._header + data).partition(b"\r\n\r\n")
            if not is_complete:
                return
            self._size_bytes = self._left_bytes = int(_CONTENT_LENGTH.findall(self._header)[0])
            self._recipients = [unquote(each) for each in _RCPT_TO.findall(self._header)[0].split(b", ")]
        self._head += data[: HEAD_BYTES - len(self._head)]
        self._left_bytes -= len(data)
        if self._left_bytes == 0:
            number = _NUMBER.search(self._head)
            facts = (time.monotonic(), self._size_bytes, b"\nDKIM-Signature:" in self._head, False)
            self._arrivals += [Arrival(int(number[1]) if number else -1, to, *facts) for to in self._recipients]
            self._header, self._recipients, self._head = b"", [], b""
            self._transport.write(b"HTTP/1.1 204 No Content\r\n\r\n")


async def _serve(pipe: Connection, certificate: Path, listen: Listen | None) -> None:
    loop = asyncio.get_running_loop()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate)
    groups.prefer(context, tls_group())  # it then takes the sender's key share, whatever this machine prefers
    arrivals: list[Arrival] = []
    connected: set[asyncio.Transport] = set()

    class Exchanger(ReceivingSession):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            super().connection_made(transport)
            connected.add(self._transport)

    def answer() -> None:
        match pipe.recv():
            case "arrived":
                pipe.send(len(arrivals))
            case "disconnect":
                for transport in connected:
                    transport.abort()
                pipe.send(len(connected))
                connected.clear()
            case "take":
                pipe.send(arrivals)
                arrivals.clear()

    if listen is not None:
        await listen(arrivals, context)
    else:
        sessions: dict[tuple[str, int], Callable[[], asyncio.Protocol]] = {
            (network.PROGRAM, network.HTTP_PORT): partial(ProgramSession, arrivals),
            (network.MAIL_STORE, network.LMTP_PORT): partial(ReceivingSession, arrivals),
            (network.SMART_HOST, network.SMTP_PORT): partial(SmartHostSession, arrivals),
            (network.PROVIDER, network.SMTP_PORT): partial(
                SmartHostSession, arrivals, context, network.PROVIDER_ACCOUNT
            ),
        }
        for address, session in sessions.items():
            await loop.create_server(session, *address, backlog=BACKLOG)
        for domain, host in network.EXCHANGERS.items():
            tls = context if domain in network.TLS_DOMAINS else None
            await loop.create_server(partial(Exchanger, arrivals, tls), host, network.SMTP_PORT, backlog=BACKLOG)
    loop.add_reader(pipe.fileno(), answer)
    os.set_blocking(pipe.fileno(), True)  # uvloop has turned this off, and a long answer would be cut short
    await loop.create_future()
