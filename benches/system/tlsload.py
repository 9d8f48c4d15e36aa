"""A load generator for SMTP with or without TLS, over persistent sessions or with a new session per message.

Neither Postfix's `smtp-source` nor the generator of `smtpraft bench` supports TLS. This one uses blocking sockets in
threads: its cost is the same for every server, and OpenSSL releases the GIL.
"""

import socket
import ssl
import subprocess
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from threading import Barrier, BrokenBarrierError
from typing import Final

from smtpraft.protocols.tls import groups
from smtpraft.runtime.acknowledgements import acknowledge
from smtpraft.tools.bench.load import SENDER, header_section
from smtpraft.tools.bench.processes import CoreMeter
from smtpraft.tools.bench.suite import BenchFailed

TIMEOUT_S: Final = 60.0
_LINE: Final = b"x" * 78 + b"\r\n"


@dataclass(frozen=True)
class Load:
    """The load that each client generates."""

    ports: Sequence[int]
    recipient: str
    size_bytes: int
    context: ssl.SSLContext | None
    """The TLS context, or None for clear text."""
    anew: bool
    """True if each message gets a new session."""


def certificate(directory: Path) -> Path:
    """Create a self-signed certificate with an EC key; return the path of a PEM file that holds both."""
    path = directory / "sink.pem"
    command = [
        *("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "2"),
        *("-subj", "/CN=sink.bench.example", "-keyout", str(path), "-out", str(directory / "sink.crt")),
    ]
    subprocess.run(command, check=True, capture_output=True)
    with path.open("a") as file:
        file.write((directory / "sink.crt").read_text())
    return path


def tls_group() -> str:
    """Return the key exchange group of the clients, and of both servers' outgoing connections.

    That is the cheapest that the system allows, usually X25519. A machine's policy may put P-384 first,
    which costs five times as much: the nodes would follow it, and Postfix would not.
    """
    return groups.usable_groups()[0]


def trusting_all() -> ssl.SSLContext:
    """Return a client TLS context that verifies no certificate, like most mail servers.

    It offers only `tls_group()`. Else the policy of each server's OpenSSL would choose, and their work would differ.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_groups(tls_group())
    return context


def rate(load: Load, clients: int, seconds: float, finish: Callable[[], None] = lambda: None) -> tuple[float, float]:
    """Return the messages per second that `clients` concurrent clients got a 250 for, and the cores' busy percent.

    `finish` is timed too.

    Raises:
        BenchFailed: a reply was wrong or missing.
    """
    ready = Barrier(clients + 1)
    with ThreadPoolExecutor(clients) as threads:
        ports = [load.ports[number % len(load.ports)] for number in range(clients)]
        found = [threads.submit(_send, load, port, ready, seconds) for port in ports]
        try:
            ready.wait(TIMEOUT_S)
            cores = CoreMeter()
            began = time.monotonic()
            count = sum(future.result() for future in found)
            finish()
            return count / (time.monotonic() - began), cores.busy_percent()
        except (OSError, BrokenBarrierError, _Refused) as error:
            ready.abort()
            raise BenchFailed(f"a client of ports {load.ports} failed: {error!r}") from None


class _Refused(Exception):
    pass


class _Session:
    """One client connection, ready for MAIL."""

    def __init__(self, load: Load, port: int) -> None:
        self._socket = socket.create_connection(("127.0.0.1", port), TIMEOUT_S)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._expect(b"220")
        self.ask(b"EHLO bench.example\r\n", b"250")
        if load.context is not None:
            self.ask(b"STARTTLS\r\n", b"220")
            self._socket = load.context.wrap_socket(self._socket)
            self._socket.sendall(b"EHLO bench.example\r\n")
            acknowledge(self._socket)  # Postfix holds back the reply until its session tickets are acknowledged
            self._expect(b"250")

    def ask(self, said: bytes, *codes: bytes) -> None:
        """Send `said`, and expect one reply for each of `codes`."""
        self._socket.sendall(said)
        self._expect(*codes)

    def close(self) -> None:
        """Send QUIT and close the connection."""
        self.ask(b"QUIT\r\n", b"221")
        self._socket.close()

    def _expect(self, *codes: bytes) -> None:
        heard = b""
        while True:
            data = self._socket.recv(4096)
            heard += data
            last = [line[:3] for line in heard.split(b"\r\n") if line[3:4] == b" "]
            if not data or any(code != wanted for code, wanted in zip(last, codes, strict=False)):
                raise _Refused(heard)
            if len(last) == len(codes) and heard.endswith(b"\r\n"):
                return


def _send(load: Load, port: int, ready: Barrier, seconds: float) -> int:
    envelope = f"MAIL FROM:<{SENDER}>\r\nRCPT TO:<{load.recipient}>\r\nDATA\r\n".encode()
    content = header_section(load.recipient) + _LINE * (load.size_bytes // len(_LINE)) + b".\r\n"
    count = 0
    session = None if load.anew else _Session(load, port)
    ready.wait(TIMEOUT_S)
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        if session is None:
            session = _Session(load, port)
        session.ask(envelope, b"250", b"250", b"354")
        session.ask(content, b"250")
        count += 1
        if load.anew:
            session.close()
            session = None
    if session is not None:
        session.close()
    return count
