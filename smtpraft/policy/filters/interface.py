"""The interface of a filter inside the filter process.

    MailFilter.open ─▶ connect ─▶ hello ─▶ mail ─▶ rcpt … ─▶ message ─▶ mail … ─▶ close
                                             └───────────▶ abort ─────▶ mail …

A `FilterSession` follows one SMTP session, from its first MAIL on. Its steps never overlap. Each `mail` that passes is
followed by exactly one of `message`, `abort` and `close`. If EHLO, STARTTLS or AUTH has changed the `ClientFacts`, the
next MAIL closes the session and opens another, which may `inherit` from it.

A step that raises an exception or exceeds `smtp.filter_timeout_s` has failed. The caller then undoes the step's changes
to the mail, calls `close`, and applies the filter's `failure` setting: a filter needs no timeout of its own.
"""

import enum
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

import msgspec

from smtpraft.errors import SmtpRaftError
from smtpraft.protocols.dkim.result import DkimResult


class FilterFailed(SmtpRaftError):
    """An expected failure, such as a daemon that is down. Logged as one line, without a traceback."""


class ClientFacts(msgspec.Struct, frozen=True, array_like=True):
    """The facts of an SMTP session."""

    address: str
    """The client's IP address, such as `192.0.2.1` or `2001:db8::1`; empty if it has none."""
    port: int = 0
    helo: str = ""
    is_extended: bool = True
    """True after EHLO, False after HELO."""
    is_stranger: bool = True
    """True if the client has neither logged in nor connected from `smtp.relay_networks`."""
    user: str = ""
    """The full address of the authenticated user, or empty."""
    auth_mechanism: str = ""
    tls_version: str = ""
    """Such as `TLSv1.3`; empty without TLS."""
    tls_cipher: str = ""
    hostname: str = "localhost"
    """Our own name."""
    server_address: str = ""
    server_port: int = 0

    @property
    def cipher_bits(self) -> int:
        """The length of the cipher's key; 0 if its name does not show it."""
        name = self.tls_cipher.partition("SHA")[0]
        return 256 if "256" in name or "CHACHA20" in name else 128 if "128" in name else 0


@dataclass(frozen=True, slots=True)
class SenderResults:
    """What handlers get as `session.sender_checks`. Domains are in lower case and A-labels, or empty if not valid."""

    spf: str
    """One of "pass", "fail", "softfail", "neutral", "none", "temperror" and "permerror"."""
    spf_domain: str
    """The domain of the envelope sender; for the null sender, the name in EHLO."""
    dkim: tuple[DkimResult, ...]
    """The results of the first signatures, from the top."""
    dmarc: str
    """One of "pass", "fail", "none", "temperror" and "permerror". The last means that `author_domain` is empty."""
    dmarc_policy: str
    """What the author's domain asks for if DMARC fails: "none", "quarantine" or "reject"; empty without a policy."""
    author_domain: str
    """The domain in `From:`. If that is unclear: the possible domain with the worst failure, or empty if none fails."""

    @property
    def failed_policy(self) -> str:
        """The policy under which DMARC has failed; empty for every other result."""
        return self.dmarc_policy if self.dmarc == "fail" else ""

    @property
    def summary(self) -> str:
        """The results for the log and the history, as in `spf=pass dkim=fail,pass dmarc=pass`."""
        return f"spf={self.spf} dkim={','.join([each.result for each in self.dkim]) or 'none'} dmarc={self.dmarc}"


@dataclass(slots=True)
class FilteredMail:
    """A mail transaction. All filters get the same object, so each sees the changes of those before it.

    `message` may change `sender`, `recipients` and `content`. The caller validates them and makes all line ends CRLF.
    """

    id: str
    """The transaction id of our `Received:` line."""
    sender: str
    """Without angle brackets; empty for the null reverse-path."""
    options: list[str] = field(default_factory=list)
    """The parameters of MAIL, such as `SIZE=1200`."""
    recipients: list[str] = field(default_factory=list)
    """The accepted addresses as the client wrote them. During `rcpt` it does not yet hold the new one."""
    content: bytes = b""
    """The message without our `Received:` line. Empty before `message`."""
    trace_fields: list[bytes] = field(default_factory=list)
    """The fields that `prepend_trace` has added."""
    sender_checks: SenderResults | None = None
    """The results of SPF, DKIM and DMARC. Handlers get them as `session.sender_checks`."""
    is_listed: bool = False
    """`mail` sets this if a block list names the client, so that the greylist leaves the refusal to that list."""
    added_options: dict[str, list[str]] = field(default_factory=dict)
    """The parameters, such as `NOTIFY=NEVER`, of recipients that filters have added. Replaced, never changed."""

    def prepend_trace(self, header_field: bytes) -> None:
        """Prepend a field, with its CRLF, that belongs above our `Received:` line (RFC 8601 §4.1)."""
        self.trace_fields.append(header_field)
        self.content = header_field + self.content


class Ruling(enum.StrEnum):
    """The kinds of `Decision`, as they are named in log lines and metrics."""

    PASS = "pass"  # noqa: S105
    REFUSE = "refuse"
    """Refuse the command with a 4yz or 5yz reply. A refusal at `connect` or `hello` is the reply to each MAIL."""
    DISCARD = "discard"
    """Accept the whole message and drop it. No filter is asked about it again."""
    QUARANTINE = "quarantine"
    """Accept the whole message and hold it in the queue. Later steps and filters still run, and may refuse it."""


@dataclass(frozen=True, slots=True)
class Decision:
    """The result of a step."""

    ruling: Ruling
    text: str = ""
    """For a refusal the reply, such as `554 5.7.1 Spam`; the caller makes it one printable line. Else the reason."""


PASSED: Final = Decision(Ruling.PASS)


class FilterSession:
    """One filter's state for one SMTP session. A subclass overrides the steps that it needs."""

    def inherit(self, earlier: FilterSession) -> None:
        """Take what must last from this filter's closed session for the same connection. Called before `connect`."""

    async def connect(self) -> Decision:
        """Check the client's address."""
        return PASSED

    async def hello(self) -> Decision:
        """Check the name that the client gave in EHLO or HELO."""
        return PASSED

    async def mail(self, mail: FilteredMail) -> Decision:
        """Check the sender of a new transaction."""
        return PASSED

    async def rcpt(self, mail: FilteredMail, address: str, options: list[str]) -> Decision:
        """Check a recipient. A later filter or the server may still refuse it."""
        return PASSED

    async def message(self, mail: FilteredMail) -> Decision:
        """Check the complete message, and change it if necessary."""
        return PASSED

    async def abort(self) -> None:
        """Forget a transaction that ended without `message`."""

    def close(self) -> None:
        """Release everything. Called once, in any state, also after a step was cancelled. Must not block."""


class MailFilter:
    """A configured filter. One instance serves all sessions of a filter process, and is created on its event loop."""

    def open(self, client: ClientFacts, progress: Callable[[], None]) -> FilterSession:
        """Return the state for a new session. Calling `progress` during a step restarts that step's time limit."""
        raise NotImplementedError

    async def probe(self) -> list[str]:
        """Try the filter for `config check`, and return warnings.

        Raises:
            FilterFailed: the filter does not work. The text says what to do.
        """
        return []
