"""One attempt: a message, its recipients at one destination, what the far side replied, and what that means."""

from __future__ import annotations

import enum
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from smtpraft.delivery.content.text import MailText
from smtpraft.errors import SmtpRaftError
from smtpraft.spool.types import DsnRequest

GONE_STATUS: Final = "4.4.2"  # RFC 3463: bad connection
LOOKUP_STATUS: Final = "4.4.3"  # RFC 3463: directory server failure
CONNECT_STATUS: Final = "4.4.1"  # RFC 3463: no answer from host
TEXT_CHARS_MAX: Final = 1000  # what is kept of a reply; it travels in a log entry and in the bounce
MAIL: Final = "MAIL FROM"
RCPT: Final = "RCPT TO"
DATA: Final = "DATA"
END_OF_DATA: Final = "end of data"

_ENHANCED: Final = re.compile(r"([245]\.[0-9]{1,3}\.[0-9]{1,3})(?:[ \n]|$)")


class Reply(NamedTuple):
    """A server's whole reply (RFC 5321 §4.2). `text` has its lines joined by line feeds, without codes."""

    code: int
    text: str

    @property
    def enhanced(self) -> str:
        """The enhanced status code (RFC 2034) if the text begins with one of the reply's class, else ''."""
        match = _ENHANCED.match(self.text)
        return match[1] if match and match[1][0] == str(self.code)[0] else ""


class Verdict(enum.Enum):
    """What one recipient's answer means to the queue."""

    DELIVERED = "delivered"
    DEFERRED = "deferred"
    FAILED = "failed"
    NOT_NOW = "not now"
    """The server wants this recipient in another transaction (RFC 5321 §4.5.3.1.10), right after this one."""


class Concern(enum.Enum):
    """What an answer is about."""

    SESSION = "session"
    """This connection: a new one, to whatever server, may take the message at once."""
    SERVER = "server"
    """This server at this time: another one of the destination may take it at once."""
    MESSAGE = "message"
    RECIPIENT = "recipient"


class RemoteHost(NamedTuple):
    """The server that an attempt spoke to; nothing is known if there was none."""

    address: str = ""
    security: str = ""
    """What the connection had reached (`SmtpSession.security`)."""
    host: str = ""
    """Its name, if DNS led to it."""


NOBODY: Final = RemoteHost()


class Answer(NamedTuple):
    """What became of one recipient. `code` is 0 when the words are ours and not a server's."""

    verdict: Verdict
    code: int
    status: str
    """Enhanced status code, RFC 3463."""
    text: str
    command: str = ""
    """The command that was answered, `RCPT TO`, or what we did."""
    concern: Concern = Concern.MESSAGE
    reports: bool = False
    """True if the next server will notify the sender itself."""


@dataclass(frozen=True, slots=True)
class OutgoingMail:
    """What a transport needs to know of a message."""

    id: str
    sender: str
    recipients: Sequence[str]
    text: MailText
    may_send: Callable[[], bool]
    """True if this node may still deliver the message. Asked after every wait and right before the last step."""
    in_contact: Callable[[], bool]
    """True if a result could be recorded now. If not, the last step waits: others may take the message over."""
    dsn: DsnRequest | None = None
    """Of these recipients, in their order."""


class Abandoned(SmtpRaftError):
    """We may not work on the message any more. Nothing that completes it was sent; nothing is to be reported."""


class DestinationFailed(SmtpRaftError):
    """No session could be had: this says something of the destination, and nothing of any message."""

    def __init__(self, answer: Answer) -> None:
        super().__init__(answer.text)
        self.answer = answer


class Undeliverable(SmtpRaftError):
    """The destination takes no mail: its answer for every recipient there, now."""

    def __init__(self, answer: Answer) -> None:
        super().__init__(answer.text)
        self.answer = answer


def answer_of(reply: Reply, command: str) -> Answer:
    """Return what `reply` to `command` means where 2yz is success; a 3yz is a server that lost its place."""
    text = reply.text[:TEXT_CHARS_MAX]
    if reply.code < 300:
        return Answer(Verdict.DELIVERED, reply.code, reply.enhanced or "2.0.0", text, command)
    concern = concern_of(reply.code, reply.enhanced, command)
    if reply.code >= 500:
        return Answer(Verdict.FAILED, reply.code, reply.enhanced or "5.0.0", text, command, concern)
    if reply.code >= 400:
        return Answer(Verdict.DEFERRED, reply.code, reply.enhanced or "4.0.0", text, command, concern)
    return Answer(Verdict.DEFERRED, reply.code, "4.5.0", f"unexpected reply: {text}", command, Concern.SESSION)


def concern_of(code: int, status: str, command: str) -> Concern:
    """Return what a refusal is about; `status` is its enhanced code, "" if it has none.

    421                             the session, which the server closes (RFC 5321 §3.8)
    500 to 504                      the session: one of the two has lost its place
    4yz to MAIL, but for X.1.Z      the session: of the message the server knows the sender alone
    4yz with X.3.Z or X.4.Z         the server: its storage, load or network (RFC 3463 §3.4, §3.5)
    any other to RCPT               that recipient
    any other                       the message
    """
    if code == 421 or 500 <= code <= 504 or (code < 500 and command == MAIL and status[2:3] != "1"):
        return Concern.SESSION
    if code < 500 and status[2:3] in ("3", "4"):
        return Concern.SERVER
    return Concern.RECIPIENT if command == RCPT else Concern.MESSAGE


def gone(text: str, command: str) -> Answer:
    """Return the answer of a server that left, or fell silent, before it had the whole message."""
    return Answer(Verdict.DEFERRED, 0, GONE_STATUS, text, command, Concern.SESSION)


def deferred(status: str, text: str, command: str = "") -> Answer:
    """Return a temporary failure in our own words."""
    return Answer(Verdict.DEFERRED, 0, status, text, command)


def failed(status: str, text: str, command: str = "") -> Answer:
    """Return a permanent failure in our own words."""
    return Answer(Verdict.FAILED, 0, status, text, command)


def clipped(text: str, bytes_max: int) -> str:
    """Return the beginning of a server's words, `bytes_max` long at most in UTF-8."""
    if len(text) <= bytes_max and text.isascii():
        return text
    return text.encode("utf-8", "replace")[:bytes_max].decode("utf-8", "ignore")
