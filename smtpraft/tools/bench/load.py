"""Generates load and reports rate and latency: mail over SMTP, writes to a replicated log, or writes to etcd.

The generator itself is `_fastload`, which exists only compiled. It connects to loopback only.
"""

import struct
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from smtpraft import compiled
from smtpraft.tools.bench.figures import percentile
from smtpraft.tools.bench.loadplan import FRAMED, GRPC, KEY_DIGITS, SMTP, LoadFailed
from smtpraft.tools.bench.processes import CoreMeter

COMPILED: Final = compiled.load("smtpraft.tools.bench._fastload") is not None
NOT_COMPILED: Final = "the load generator needs the compiled modules, which are not built, or SMTPRAFT_PURE is set"

if TYPE_CHECKING or COMPILED:
    from smtpraft.tools.bench._fastload import run_load

__all__ = ["COMPILED", "NOT_COMPILED", "Load", "LoadFailed", "send_mail", "write_etcd", "write_log"]

SENDER: Final = "bench@sender.example"
WARM_UP_SHARE: Final = 0.15
STUCK_S: Final = 30.0
TIMED_MESSAGES_MAX: Final = 2_000_000  # the message limit of a timed run
_HEAD: Final = (
    b"From: <%s>\r\nTo: <%s>\r\nSubject: bench\r\n"
    b"Date: Thu, 01 Jan 2026 00:00:00 +0000\r\nMessage-ID: <bench@sender.example>\r\n\r\n"
)
_LINE: Final = b"X" * 78 + b"\r\n"
_PERCENTILES: Final = (*range(0, 100, 2), 99.0, 99.5, 99.9, 100.0)


@dataclass(frozen=True, slots=True)
class Load:
    """The result of a load run. In a timed run, rate and latencies exclude the warm-up and replies after the end."""

    count: int
    """The number of messages answered, warm-up included."""
    seconds: float
    rate: float
    waits_ms: Sequence[float]
    """The latencies, ascending."""
    cpu_us: float
    """The generator's own CPU time per message."""
    busy_percent: float
    """How busy the machine's cores were."""

    def percentile(self, percent: float) -> float:
        """Return a percentile of the latencies, in milliseconds."""
        return percentile(self.waits_ms, percent)

    @property
    def p50_ms(self) -> float:
        return self.percentile(50)

    @property
    def p99_ms(self) -> float:
        return self.percentile(99)

    def distribution(self) -> list[tuple[float, float]]:
        """Return (percentile, milliseconds) points for a plot of the latencies."""
        return [(percent, round(self.percentile(percent), 4)) for percent in _PERCENTILES]


def send_mail(
    ports: Sequence[int],
    recipient: str,
    sessions: int,
    size_bytes: int,
    *,
    seconds: float = 0.0,
    messages: int = 0,
    anew: bool = False,
) -> Load:
    """Send mail of `size_bytes` for `seconds`, or `messages` times. With `anew`, each message gets a new session.

    Raises:
        LoadFailed: a message was refused, or a session broke.
    """
    head = header_section(recipient)
    body = _LINE * (max(0, size_bytes - len(head)) // len(_LINE) + 1)
    content = head + body[: max(0, size_bytes - len(head) - 2)].rstrip(b"\r\n") + b"\r\n"
    commands = [
        b"EHLO client.example\r\n",
        b"MAIL FROM:<%s>\r\n" % SENDER.encode(),
        b"RCPT TO:<%s>\r\n" % recipient.encode(),
        b"DATA\r\n",
        content + b".\r\n",
        b"QUIT\r\n",
    ]
    return _run(SMTP, ports, commands, sessions, seconds, messages, anew=anew)


def write_log(
    ports: Sequence[int], sessions: int, value_bytes: int, *, seconds: float = 0.0, messages: int = 0
) -> Load:
    """Write values of `value_bytes` under 16-byte keys to `lognode` processes.

    Raises:
        LoadFailed: a write was not stored, or a connection broke.
    """
    message = struct.pack(">I", KEY_DIGITS + value_bytes) + bytes(KEY_DIGITS) + b"v" * value_bytes
    return _run(FRAMED, ports, [b"", message], sessions, seconds, messages, key_at=4)


def write_etcd(
    ports: Sequence[int], sessions: int, value_bytes: int, *, seconds: float = 0.0, messages: int = 0
) -> Load:
    """Write values of `value_bytes` under 16-byte keys to etcd, with the gRPC call `etcdserverpb.KV/Put`.

    Raises:
        LoadFailed: a write was not stored, or a connection broke.
    """
    opening = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + _h2_frame(4, 0, b"", 0)
    opening += _h2_frame(8, 0, struct.pack(">I", 2**31 - 1 - 65535), 0)  # WINDOW_UPDATE to the largest window
    # HPACK (RFC 7541): :method POST and :scheme http are in the static table; the rest are literals, not indexed.
    head = b"\x83\x86" + _literal(4, b"/etcdserverpb.KV/Put") + _literal(1, b"bench")
    head += b"\x0f\x10" + _string(b"application/grpc") + b"\x00" + _string(b"te") + _string(b"trailers")
    put = b"\x0a" + _varint(KEY_DIGITS) + bytes(KEY_DIGITS) + b"\x12" + _varint(value_bytes) + b"v" * value_bytes
    headers = _h2_frame(1, 4, head, 1)
    request = headers + _h2_frame(0, 1, struct.pack(">BI", 0, len(put)) + put, 1)
    key_at = len(headers) + 9 + 5 + 2
    commands = [opening, request]
    return _run(GRPC, ports, commands, sessions, seconds, messages, key_at=key_at, second_frame_at=len(headers))


def _run(
    protocol: int,
    ports: Sequence[int],
    commands: list[bytes],
    sessions: int,
    seconds: float,
    messages: int,
    *,
    anew: bool = False,
    key_at: int = 0,
    second_frame_at: int = 0,
) -> Load:
    if not COMPILED:
        raise LoadFailed(NOT_COMPILED)
    timed = not messages
    cores = CoreMeter()
    ended_ns, wait_ns, cpu_s = run_load(
        protocol,
        list(ports),
        commands,
        sessions,
        messages or TIMED_MESSAGES_MAX,
        seconds if timed else 86_400.0,
        anew,
        key_at,
        second_frame_at,
        STUCK_S,
    )
    busy_percent = cores.busy_percent()
    if not ended_ns:
        raise LoadFailed(f"no reply over {sessions} sessions")
    elapsed_s = max(ended_ns) / 1e9
    count_from, count_to = WARM_UP_SHARE * seconds * 1e9, seconds * 1e9
    counted = [wait for ended, wait in zip(ended_ns, wait_ns, strict=True) if count_from <= ended <= count_to]
    # A short run of large messages may leave too few samples in the window; then all replies count.
    short = not timed or len(counted) < 2 * sessions
    waits_ms = sorted(wait / 1e6 for wait in (wait_ns if short else counted))
    rate = len(waits_ms) / (elapsed_s if short else (1 - WARM_UP_SHARE) * seconds)
    return Load(len(ended_ns), elapsed_s, rate, waits_ms, cpu_s / len(ended_ns) * 1e6, busy_percent)


def _h2_frame(kind: int, flags: int, payload: bytes, stream: int) -> bytes:
    return struct.pack(">BHBBI", len(payload) >> 16, len(payload) & 0xFFFF, kind, flags, stream) + payload


def _string(text: bytes) -> bytes:
    assert len(text) < 127
    return bytes([len(text)]) + text


def _literal(name: int, value: bytes) -> bytes:
    return bytes([name]) + _string(value)


def _varint(number: int) -> bytes:
    """Encode `number` as a Protocol Buffers varint."""
    out = bytearray()
    while number > 0x7F:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    out.append(number)
    return bytes(out)


def header_section(recipient: str) -> bytes:
    """Return a benchmark message's header and empty line. It is complete, so that servers need not add fields."""
    return _HEAD % (SENDER.encode(), recipient.encode())
