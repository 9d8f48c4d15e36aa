"""The clients: strangers on port 25, and users on 587 and 465. Each transaction goes into the ledger."""

from __future__ import annotations

import base64
import contextlib
import itertools
import random
import smtplib
import ssl
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, TypeVar

from .addresses import FAR, FAR_HOSTS, HOME, PASSWORD, kind_of
from .copies import digest_of
from .ledger import Ledger, Sent
from .network import Machine, client_address

_T = TypeVar("_T")

_SIZES_BYTES: Final = {1_000: 60, 4_000: 20, 30_000: 12, 300_000: 5, 2_000_000: 2, 10_000_000: 1}  # with weights
_RECIPIENT_COUNTS: Final = {1: 60, 2: 20, 5: 16, 60: 4}
_SOAK_BYTES: Final = 4_000
_PAUSE_S: Final = 0.7  # of one client between its messages, on average
_TRIES: Final = 4
_RETRY_S: Final = 0.6  # the third try passes the greylist
_TIMEOUT_S: Final = 90.0


@dataclass(frozen=True, slots=True)
class Letter:
    sender: str
    author: str
    port: int
    client: str
    recipients: Sequence[str]
    body: bytes
    has_tls: bool = True

    @property
    def is_user(self) -> bool:
        return self.port != 25


class Mail:
    def __init__(self, ledger: Ledger, machines: Sequence[Machine], tls: ssl.SSLContext) -> None:
        self.users: list[str] = []
        self.aliases: dict[str, tuple[str, ...]] = {}
        """The operator enters users and aliases here once their commands have succeeded."""
        self._ledger = ledger
        self._machines = machines
        self._tls = tls
        self._numbers = itertools.count(1)

    def run_client(self, chance: random.Random, is_over: Callable[[], bool]) -> None:
        """Send to any node, and try another after a failure."""
        while not is_over():
            letter = self._compose(chance)
            for machine in chance.choices(self._machines, k=_TRIES):
                if is_over() or self.send(letter, machine).is_acknowledged:
                    break
                time.sleep(_RETRY_S)
            if not self._ledger.is_soak:
                time.sleep(chance.uniform(0, 2 * _PAUSE_S))

    def probe(self, machine: Machine) -> bool:
        """True if the node takes a user's message."""
        user, recipients = self.users[0], [f"box-probe@{HOME}", f"box-probe@{FAR}"]
        return self.send(Letter(user, user, 587, client_address(0), recipients, b"Hello\r\n"), machine).is_acknowledged

    def send(self, letter: Letter, machine: Machine) -> Sent:
        message_id = f"<{next(self._numbers)}@swarm.test>"
        head = f"From: {letter.author}\r\nTo: list:;\r\nSubject: swarm\r\nMessage-ID: {message_id}\r\n\r\n"
        content = head.encode() + letter.body
        sent = Sent(message_id, machine.name, letter.sender, letter.is_user, digest_of(content), time.monotonic())
        self._ledger.sent.append(sent)
        try:
            with contextlib.closing(self._connect(letter, machine)) as client:
                self._transact(client, letter, content, sent)
                sent.ended_s = time.monotonic()
                with contextlib.suppress(OSError):
                    client.quit()
        except smtplib.SMTPResponseException as error:
            sent.objections.append(_text(error.smtp_code, error.smtp_error))
        except OSError:
            sent.is_cut = True
        sent.ended_s = min(sent.ended_s, time.monotonic())
        return sent

    def _compose(self, chance: random.Random) -> Letter:
        is_user, is_soak = chance.random() < 0.5, self._ledger.is_soak
        count = 1 if is_soak else _weighted(chance, _RECIPIENT_COUNTS)
        recipients = list(dict.fromkeys(self._recipient(chance, is_user=is_user) for _ in range(count)))
        size_bytes = _SOAK_BYTES if is_soak else _weighted(chance, _SIZES_BYTES)
        text = base64.encodebytes(chance.randbytes(size_bytes * 57 // 78)).replace(b"\n", b"\r\n")
        body = b".a line with a dot\r\n.\r\n" + text
        client = client_address(chance.randrange(16))
        if is_user:
            user = _pick(chance, self.users)
            return Letter(user, user, chance.choice((587, 465)), client, recipients, body)
        sender = f"box-{chance.randrange(20)}@{FAR}"
        author = self.users[0] if chance.random() < 0.1 else sender  # a forgery must not get our signature
        return Letter(sender, author, 25, client, recipients, body, has_tls=chance.random() < 0.8)

    def _recipient(self, chance: random.Random, *, is_user: bool) -> str:
        if chance.random() < 0.15:
            return _pick(chance, list(self.aliases))
        if chance.random() < (0.6 if is_user else 0.03):
            kind, domain = _weighted(chance, {"box": 8, "later": 1, "gone": 1}), f"{chance.choice(FAR_HOSTS)}.{FAR}"
        else:
            kind, domain = _weighted(chance, {"box": 16, "later": 2, "gone": 1, "full": 1}), HOME
        return f"{kind}-{chance.randrange(100)}@{domain}"

    def _connect(self, letter: Letter, machine: Machine) -> smtplib.SMTP:
        name, source = f"client.{FAR}", (letter.client, 0)
        if letter.port == 465:
            return smtplib.SMTP_SSL(
                machine.public, 465, name, timeout=_TIMEOUT_S, source_address=source, context=self._tls
            )
        return smtplib.SMTP(machine.public, letter.port, name, _TIMEOUT_S, source)

    def _transact(self, client: smtplib.SMTP, letter: Letter, content: bytes, sent: Sent) -> None:
        _expect(client.ehlo())
        if letter.has_tls and letter.port != 465:
            client.starttls(context=self._tls)
            _expect(client.ehlo())
        if letter.is_user:
            client.auth("PLAIN", lambda challenge=None: f"\0{letter.sender}\0{PASSWORD}")
        _expect(client.mail(letter.sender))
        for recipient in letter.recipients:
            self._name_recipient(client, recipient, sent)
        if sent.to_deliver or sent.to_return:
            sent.data_s = time.monotonic()
            sent.reply = _text(*client.data(content))
            if not sent.is_acknowledged:
                sent.objections.append(sent.reply)

    def _name_recipient(self, client: smtplib.SMTP, recipient: str, sent: Sent) -> None:
        code, text = client.rcpt(recipient)
        is_local = recipient.endswith(f"@{HOME}")
        is_valid = kind_of(recipient) != "gone" if is_local else sent.is_user
        if code == 421:
            raise smtplib.SMTPResponseException(code, text)
        if code == 250:
            # A user's mail for an unknown address is accepted while the store is away, and returned later.
            if not is_valid and not sent.is_user:
                sent.wrongly_accepted.append(recipient)
            for mailbox in self.aliases.get(recipient, (recipient,)):
                (sent.to_return if kind_of(mailbox) in ("gone", "full") else sent.to_deliver).append(mailbox)
        elif is_valid:
            sent.objections.append(f"{_text(code, text)} (RCPT {recipient})")


def _expect(reply: tuple[int, bytes]) -> None:
    if reply[0] != 250:
        raise smtplib.SMTPResponseException(*reply)


def _text(code: int, text: bytes | str) -> str:
    return f"{code} {text.decode(errors='replace') if isinstance(text, bytes) else text}"


def _weighted(chance: random.Random, weights: dict[_T, int]) -> _T:
    return chance.choices(list(weights), list(weights.values()))[0]


def _pick(chance: random.Random, growing: Sequence[str]) -> str:
    """Choose with one draw, so that the list's length does not change the seed's later choices."""
    return growing[int(chance.random() * len(growing))]
