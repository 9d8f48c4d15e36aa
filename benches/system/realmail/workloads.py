"""The workloads of real mail, and their messages. Every system gets the same messages in the same order."""

import base64
import math
import random
import time
import uuid
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import cache
from statistics import NormalDist
from typing import Final, NamedTuple

from benches.system.realmail.network import (
    CLEAR_DOMAINS,
    MAILBOXES,
    PROGRAM_DOMAIN,
    PROVIDER_DOMAIN,
    RELAYED_DOMAIN,
    SENDER_DOMAIN,
    TLS_DOMAINS,
    USER,
)
from smtpraft.protocols.dkim.signer import Signer

MEDIAN_BYTES: Final = 20_000
SIZES_COUNT: Final = 200
MARKUP_BYTES: Final = 30_000  # of a body; the rest is base64, like an attachment
RECIPIENT_COUNTS: Final = (1, 2, 1, 3, 1, 2, 4, 1, 2, 5)  # of a user's messages: 2.2 on average
ID_FIELD: Final = b"Message-ID: <real."
"""The start of the header field whose rest, up to the `@`, is the message's number."""


class MailPath(Enum):
    """Who sends the mail, and where it goes."""

    INBOUND = auto()
    """From strangers to a known mailbox, by LMTP."""
    OUTBOUND = auto()
    """From a user who has logged in, signed, to the mail servers that DNS names."""
    RELAYED = auto()
    """From a relay network, unsigned, to one SMTP server."""


class Filters(Enum):
    """What checks the mail of strangers."""

    NONE = auto()
    RSPAMD = auto()
    SENDER_CHECKS = auto()
    """SPF, DKIM and DMARC. Postfix has opendkim and opendmarc for them."""


@dataclass(frozen=True)
class Workload:
    """One pattern of mail."""

    path: MailPath
    messages: int
    clients: int
    sigma: float
    """The spread of the log-normal sizes. Their mean is 33 KB at 1.0, and 80 KB at 1.7."""
    median_bytes: int = MEDIAN_BYTES
    tls_in: bool = True
    tls_out: bool = False
    reconnects: bool = False
    """True if each message has a session of its own."""
    pause_s: float = 0.0
    """The mean pause after each message."""
    offered_per_s: float = 0.0
    """If not 0, messages fall due at random times, at this mean rate, and a client waits for that time."""
    filters: Filters = Filters.NONE
    as_init: bool = False
    """True if the nodes also have the other mail settings of `smtpraft init --domain`, in the cluster's document."""
    keyed: bool = False
    """True if each message has an `Idempotency-Key` field."""
    has_authors: bool = False
    """True if `From:` is not the envelope sender, and differs from one message to the next, also in its length."""
    orcpt: bool = False
    """True if each RCPT repeats its address as ORCPT, as Postfix does."""
    relayed_domain: str = RELAYED_DOMAIN
    """Selects the route of relayed mail."""
    by_http: bool = False
    """True if the user posts each message to `/v1/messages`."""
    as_json: bool = False
    """True if such a message is posted as JSON, and not whole."""


_MX: Final = Workload(MailPath.INBOUND, messages=600, clients=20, sigma=1.7, reconnects=True, has_authors=True)
_SUBMISSION: Final = Workload(MailPath.OUTBOUND, messages=800, clients=20, sigma=1.0, tls_out=True)
_RELAY: Final = Workload(MailPath.RELAYED, messages=2000, clients=20, sigma=1.0, tls_in=False, has_authors=True)
_KEY: Final = replace(_RELAY, messages=1000, keyed=True, has_authors=False)

WORKLOADS: Final = {
    "domain": replace(_MX, filters=Filters.SENDER_CHECKS, as_init=True),
    "mx": _MX,
    "mx-clear": replace(_MX, messages=1400, tls_in=False),
    "submission": _SUBMISSION,
    "signed": replace(_SUBMISSION, messages=1200, tls_out=False),
    "app": replace(_SUBMISSION, messages=200, clients=10, reconnects=True),
    "relay": _RELAY,
    "large": replace(_RELAY, messages=12, clients=1, sigma=0.0, median_bytes=12_000_000),
    "single": Workload(MailPath.INBOUND, messages=120, clients=1, sigma=0.0, pause_s=0.05),
    "rspamd": replace(_MX, tls_in=False, filters=Filters.RSPAMD),
    "sender-checks": replace(_MX, tls_in=False, filters=Filters.SENDER_CHECKS),
}
PACED: Final = {row: f"{row}-paced" for row in ("domain", "mx", "submission", "relay")}
"""The rows that also run at one offered rate for all systems, each with the name that those figures get."""
KEYED: Final = {
    "no-key": replace(_KEY, keyed=False),
    "key": _KEY,
    "key-orcpt": replace(_KEY, orcpt=True),
    "key-send-as": replace(_KEY, relayed_domain=PROVIDER_DOMAIN, tls_out=True),
}
"""The workloads of the row `keyed`. They are compared with the first, so each round runs them all."""
POSTED: Final = {"to-smtp": _RELAY, "to-http": replace(_RELAY, relayed_domain=PROGRAM_DOMAIN)}
"""The workloads of the suite `program`: `relay`, and the same mail for a route to a program."""
BY_HTTP: Final = {
    "smtp-app": WORKLOADS["app"],
    "http": replace(WORKLOADS["app"], by_http=True, as_json=True),
    "smtp-kept": _SUBMISSION,
    "http-kept": replace(_SUBMISSION, by_http=True, as_json=True),
    "http-whole": replace(_SUBMISSION, by_http=True),
}
"""The workloads of the suite `http`: `app` and `submission`, and the same mail by HTTP."""


class Letter(NamedTuple):
    """A message to send. Its body is shared with other messages."""

    number: int
    sender: str
    recipients: tuple[str, ...]
    header: bytes
    body: bytes


def letters(workload: Workload, numbers: range) -> list[Letter]:
    """Return a message for each of `numbers`. Only their ids and keys depend on the numbers themselves."""
    rng = random.Random(7)
    bodies = _bodies(workload.median_bytes, workload.sigma)
    domains = TLS_DOMAINS if workload.tls_out else CLEAR_DOMAINS
    zipf = [1 / rank for rank in range(1, len(domains) + 1)]
    found = []
    for place, number in enumerate(numbers):
        sender = USER if workload.path is MailPath.OUTBOUND else f"sender{place % 100}@{SENDER_DOMAIN}"
        match workload.path:
            case MailPath.INBOUND:
                recipients: tuple[str, ...] = (rng.choice(MAILBOXES),)
            case MailPath.RELAYED:
                recipients = (f"person{place}@{workload.relayed_domain}",)
            case MailPath.OUTBOUND:
                chosen = rng.choices(domains, zipf, k=RECIPIENT_COUNTS[place % len(RECIPIENT_COUNTS)])
                recipients = tuple(f"person{place}.{each}@{domain}" for each, domain in enumerate(chosen))
        author = f"{'a' * (1 + place % 16)}{place}@{SENDER_DOMAIN}" if workload.has_authors else sender
        fields = header(number, author, recipients)
        if workload.keyed:
            fields = f"Idempotency-Key: {uuid.uuid5(uuid.NAMESPACE_OID, str(number))}\r\n".encode() + fields
        found.append(Letter(number, sender, recipients, fields, bodies[place % len(bodies)]))
    return found


def due_times_s(workload: Workload, count: int) -> list[float]:
    """Return when each of `count` messages falls due, from the start of a run. Without an offered rate, all are 0."""
    if not workload.offered_per_s:
        return [0.0] * count
    rng = random.Random(5)
    return sorted(rng.uniform(0, count / workload.offered_per_s) for _ in range(count))  # as in a Poisson process


def signed(letter: Letter, signer: Signer) -> Letter:
    """Return the message with a DKIM signature of its sender."""
    content = b"".join(signer.signed(b"", [letter.header, letter.body], time.time()))
    return letter._replace(header=content.removesuffix(letter.body))


def header(number: int, author: str, recipients: tuple[str, ...]) -> bytes:
    """Return the header of the message with this number, with the empty line that ends it."""
    fields = (
        f"{number}@bench.test>",
        "Date: Mon, 02 Mar 2026 09:30:00 +0100",
        f"From: <{author}>",
        f"To: {', '.join(recipients)}",
        "Subject: Your order",
        "MIME-Version: 1.0",
        "Content-Type: text/html; charset=utf-8",
    )
    return ID_FIELD + "".join(f"{field}\r\n" for field in (*fields, "")).encode()


@cache
def _bodies(median_bytes: int, sigma: float) -> list[bytes]:
    """Return bodies whose sizes are evenly spaced quantiles of a log-normal distribution, in a fixed random order."""
    rng = random.Random(11)
    logarithms = (NormalDist().inv_cdf((rank + 0.5) / SIZES_COUNT) * sigma for rank in range(SIZES_COUNT))
    sizes = [round(median_bytes * math.exp(logarithm)) for logarithm in logarithms]
    longest = bytearray()
    while len(longest) < MARKUP_BYTES:  # indented, because runs of white space are work for DKIM
        words = " ".join(rng.randbytes(rng.randint(1, 4)).hex() for _ in range(8))
        longest += f"{' ' * 2 * rng.randrange(6)}<p>{words}</p>\r\n".encode()
    longest += base64.encodebytes(rng.randbytes(max(sizes))).replace(b"\n", b"\r\n")
    rng.shuffle(sizes)
    by_size = {size: bytes(longest[: longest.index(b"\n", size) + 1]) for size in set(sizes)}
    return [by_size[size] for size in sizes]
