"""The state of an SMTP session: its current activity, its client, and the mail transaction in progress."""

import asyncio
import enum
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, Protocol

import msgspec

from smtpraft.policy.logins.bans import network_of
from smtpraft.policy.logins.conversation import Logins
from smtpraft.policy.recipients.lookup import ROLE_ADDRESSES
from smtpraft.policy.recipients.result import RecipientAnswer
from smtpraft.policy.rules.decision import RuleDecision
from smtpraft.policy.rules.rule import REPUTATION_CHECKS
from smtpraft.protocols.mail.mailbox import canonical_local_part, original_address, split
from smtpraft.smtp.chunks import Chunks
from smtpraft.smtp.command import original_recipient
from smtpraft.smtp.policy import IpAddress, Rights, address_literal
from smtpraft.spool.types import NO_SUMMARY, HeaderSummary, MailReport

if TYPE_CHECKING:
    from smtpraft.policy.filters.interface import SenderResults

BEHIND_WAIT_S: Final = (
    60.0  # beyond the commit deadline, on a node that is catching up: a closed session is a duplicate
)
COMMIT_BYTES_PER_S: Final = 1024 * 1024  # each MiB of a message adds a second to its commit deadline
OVERLAPPING_MAX: Final = 50  # aliases of one message that are kept although they lead to a recipient that it has
ALIASES_BYTES_MAX: Final = 16 * 1024
_PAIR_BYTES: Final = 7  # MessagePack's headers of an array and two texts
ENVELOPE_BYTES_MAX: Final = 900 * 1024
"""The limit for the recipients of a message, with their DSN parameters, which must fit into one log entry of 1 MiB.

The rest of the entry is for the other fields.
"""
_RECIPIENT_OVERHEAD_BYTES: Final = 16  # the lengths and positions that an entry stores with a recipient


class SessionState(enum.IntEnum):
    """What a session is doing, and so what it does with the client's next bytes.

    Whether a command is in sequence (RFC 5321 §4.1.4) follows from `Client.host_name` and the `Transaction`.
    """

    COMMAND = enum.auto()
    """Reading commands."""
    AUTH = enum.auto()
    """Reading the response to a SASL challenge."""
    CONTENT = enum.auto()
    """Reading the content after DATA, or a chunk after BDAT."""
    WAITING = enum.auto()
    """Waiting for a lookup, a check, memory, or a turn on the event loop. Returns to the state that it left."""
    SUBMITTING = enum.auto()
    """Inside the call that checks and submits a message. A reply that arrives meanwhile is kept until it returns."""
    COMMITTING = enum.auto()
    """Waiting for the reply to the final dot. The session outlives its connection in this state."""
    CLOSED = enum.auto()
    """Ended. The connection may still be closing; input is discarded."""


# For compiled code, which reads a global faster than an attribute of a class.
COMMAND: Final[SessionState] = SessionState.COMMAND
AUTH: Final[SessionState] = SessionState.AUTH
CONTENT: Final[SessionState] = SessionState.CONTENT
WAITING: Final[SessionState] = SessionState.WAITING
SUBMITTING: Final[SessionState] = SessionState.SUBMITTING
COMMITTING: Final[SessionState] = SessionState.COMMITTING
CLOSED: Final[SessionState] = SessionState.CLOSED

TRANSITIONS: Final[dict[SessionState, tuple[SessionState, ...]]] = {
    COMMAND: (CONTENT, SUBMITTING, WAITING, AUTH, CLOSED),
    AUTH: (COMMAND, WAITING, CLOSED),
    CONTENT: (COMMAND, WAITING, CLOSED),
    WAITING: (COMMAND, CONTENT, AUTH, CLOSED),
    SUBMITTING: (COMMITTING, COMMAND, CLOSED),
    COMMITTING: (COMMAND, CLOSED),
    CLOSED: (),
}
"""The states that may follow each state."""


class SessionOver(Exception):
    """Ends the session in which it is raised. `reply` is sent first, unless it is empty."""

    def __init__(self, reply: str = "", *, reason: str = "") -> None:
        super().__init__(reply, reason)
        self.reply = reply
        self.reason = reason


class Closeable(Protocol):
    """State that must be released when its session ends."""

    def close(self) -> None:
        """Release it."""


class Client:
    """The client of a session: its address, rights and login. What aiosmtpd's `Session` also has is named as there."""

    peer: Any = None
    """The address of the client's socket."""
    host_name: str | None = None
    """The name in HELO or EHLO; None before that command."""
    extended_smtp = False
    """True after EHLO."""
    authenticated = False
    port = 0
    """The port of the listener; 0 if it has none."""
    candidates = 0
    """The rules whose conditions hold as far as the last MAIL shows, as a mask of the session's `RuleTable`."""
    sender_mains: tuple[str, ...] = ()
    """What the reverse-path of that MAIL stands for, if it is in an alias domain."""
    unsure: Mapping[str, int] = frozendict()
    """`RuleSearch.unsure` at that time."""
    mechanism = ""
    """The SASL mechanism of the last AUTH."""
    local: object = None
    """The address that the client connected to. Set only for the filter process."""
    filtering: Closeable | None = None
    """The session's state in the filter process, from its first MAIL on."""
    needs_hello = False
    """True once a check has refused the client's HELO. Even a trusted client then sends no mail without another."""
    route_mark = ""
    """If the client is our own delivery, the mark of the route by which it has come."""
    refused_by = ""
    """The name of the check that has just refused a command. The session clears it when it sends the refusal."""
    logins: Logins | None = None
    """If set, it checks this client's login, in place of the server's backend."""
    token = ""
    """The name of the token with which the next message was posted by HTTP; empty for a client that speaks SMTP."""
    added_field = b""
    """The `Idempotency-Key:` that the node has written into this client's next message. See `AddedKey`."""

    def __init__(self, loop: asyncio.AbstractEventLoop, address: IpAddress | None, rights: Rights) -> None:
        self.loop = loop
        self.address = address
        self.client_host = address_literal(address)
        """`192.0.2.1` or `IPv6:2001:db8::1`."""
        self.rights = rights
        self.tls = ""
        """TLS version and cipher, such as `TLSv1.3 TLS_AES_256_GCM_SHA384`; empty without TLS."""
        self.needs_login = False
        """True on a submission port, where `submission_refusal` decides about MAIL."""
        self.user = ""
        """The full address of the authenticated user; empty before AUTH."""
        self.credential = b""
        """Identifies the password that was used (`Step.credential`)."""
        self.denial = ""
        """If not empty, the client was admitted only to finish its TLS handshake and receive this reply."""

    @property
    def added_bytes(self) -> int:
        """The bytes of the next message that do not count towards its size."""
        return len(self.added_field)

    @property
    def bare_host(self) -> str:
        """`client_host` without `IPv6:`."""
        return self.client_host.removeprefix("IPv6:")

    @property
    def login_or_network(self) -> str:
        """The name under which limits count this client: its login, its IPv4 address or its IPv6 /64."""
        return self.user or (network_of(self.bare_host) if ":" in self.client_host else self.client_host)

    def submission_refusal(self) -> str:
        """Return the reply that refuses MAIL on a submission port; "" for a user, or a trusted network inside TLS."""
        if self.user or (self.rights.relay and self.tls):
            return ""
        return "530 5.7.0 Error: send STARTTLS first" if self.rights.relay else "530 5.7.0 Error: log in first"

    def end_filtering(self) -> None:
        """End the session in the filter process, if it has begun."""
        if self.filtering is not None:
            self.filtering.close()
            self.filtering = None


class Transaction(msgspec.Struct, eq=False, dict=True):
    """The message that a client is sending. What aiosmtpd's `Envelope` also has is named as there.

    A filter may add attributes of its own.
    """

    mail_from: str | None = None
    """None before MAIL, and "" for the null reverse-path."""
    mail_options: list[str] = []
    smtp_utf8: bool = False
    rcpt_tos: list[str] = []
    rcpt_options: list[str] = []
    size_declared_bytes: int = 0
    returned: str = ""
    envelope_id: str = ""
    dsn: dict[str, tuple[str, str]] = {}
    """The NOTIFY and ORCPT parameters, by address, of the recipients that had any."""
    body_8bitmime: bool = False
    originals: dict[str, str] = {}
    """Maps the target of an alias to the address that the client gave in RCPT."""
    overlapping: dict[str, Sequence[str]] = {}
    """The targets of the aliases that lead to a recipient that was there before, and those of `replaced`."""
    expanded: dict[str, RecipientAnswer] = {}
    """The result of the lookup, for each address that leads to any other."""
    sender_outside: str = ""
    """The reverse-path for recipients outside the local domains; if empty, `mail_from` is used."""
    recipients_seen: set[tuple[str, str]] = set()
    """Local part and canonical domain of each accepted RCPT, to detect repeats."""
    has_rcpt: bool = False
    """True once the client has sent RCPT, whether or not it was accepted."""
    content_blocks: list[bytes] = []
    """The content. Set at the final dot, and emptied when the message is submitted."""
    chunks: Chunks | None = None
    """The content received by BDAT so far."""
    content_ascii: bool = True
    in_lane: bool = False
    """True if the message was submitted as one entry, on the fast path (`cluster.commands.lane`)."""
    handed_over: bool = False
    """True once the message may be committed. From then on only the cluster's result may be reported."""
    size_bytes: int = 0

    authors: tuple[str, ...] = ()
    """The `From:` addresses for which a user's message may be signed. Set by `AuthorCheck`."""

    written_sender: str = ""
    """The reverse-path of MAIL. Filters and rules may change `mail_from`."""
    written_header: bytes = b""
    """The header section before filters and rules, if `AuthorCheck` may need it, or forged results were removed."""

    message_id: str = ""
    """The `Message-ID:` field, once the content is complete."""
    summary: HeaderSummary = NO_SUMMARY
    """Set at the final dot, before filters and rules change the header."""

    fingerprint: bytes = b""
    """Set by `RepeatKey` if the message has a key against repeats."""

    report_addresses: Mapping[str, RecipientAnswer] = frozendict()
    """The recipients, as written, whose lookup says that they take reports."""
    reports: tuple[MailReport, ...] = ()
    """Set by `ReadReport`."""

    recipients_bytes: int = 0
    """An upper bound for the size of the recipients in the message's log entry."""

    # Set by the sender checks, and from the results of the filter process.
    trace: str = ""
    """The transaction id, if it was needed before the commit."""
    trace_fields: bytes = b""
    """Header fields that go above our `Received:` line."""
    spf_passed: bool = False
    is_listed: bool = False
    """True if a block list names the client."""
    is_discarded: bool = False
    """True if a filter or a rule has discarded the message for all of its recipients."""
    held: str = ""
    """The reason for which the message is quarantined, if it is."""
    filtered: Sequence[tuple[str, tuple[str, str]]] | None = None
    """The recipients with their DSN parameters, if the filters have changed them."""
    replaced: Sequence[str] = ()
    """The recipients that the filters have removed, if they have added others."""
    dmarc: str = ""
    """The DMARC policy under which the message has failed, if it has."""
    spf: str = ""
    """The SPF result, once the message is complete, if the sender was checked."""
    sender_checks: SenderResults | None = None
    sender_results: str = ""
    """The results of the sender checks, as in `spf=pass dkim=none dmarc=fail`."""

    # Set from the rules.
    decision: RuleDecision | None = None
    """None while no rule has matched."""
    discarded: Mapping[tuple[str, str], str] = frozendict()
    """The rule that discards each such recipient, by a key as in `recipients_seen`, which lacks those of RCPT.

    The name is "" for a recipient that a filter has removed.
    """
    rewritten_sender: str = ""
    """The reverse-path that the rules make of the written one, as far as it is known. It may be empty if they agree."""
    is_sender_open: bool = False
    """True if a rule may still rewrite a user's reverse-path at the final dot."""
    redirected_to: str = ""
    """The address that takes the place of the current RCPT, if any."""
    rules: tuple[str, ...] = ()
    """The names of the rules that have acted."""
    skips: frozenset[str] = frozenset()
    """The checks and filters that the whole transaction skips. Set before those of MAIL; it may grow at the dot."""
    recipient_skips: frozenset[str] | None = None
    """In place of `skips` for the current RCPT, if a rule with `recipient` decides. Read it through `skips_for`."""
    recipients_per_hour: int | None = None
    recipients_per_day: int | None = None
    """The limits for the current RCPT. None: no rule sets one. 0: no limit."""
    limit_rules: tuple[str, str] = ("", "")
    """The names of the rules that set these two."""
    copies: Sequence[str] = ()
    """The recipients of hidden copies."""
    copy_count: int = 0
    """The number of hidden copies, which are at the end of `rcpt_tos`."""
    redirects: Mapping[str, str] = frozendict()
    """Maps a recipient, as written, to the address that takes its place."""
    is_readdressed: bool = False
    """True if `mail_from` has changed since the recipients were looked up."""

    on_end: Callable[[int], None] | None = None
    """Called once, when the transaction ends, with the number of its recipients whose mail may have been accepted."""

    def end(self, is_accepted: bool) -> None:
        """Call `on_end`, if it is set. `is_accepted` is also true if the outcome is unknown."""
        on_end, self.on_end = self.on_end, None
        if on_end is not None:
            on_end(len(self.recipients_seen) if is_accepted else 0)

    @property
    def has_recipients(self) -> bool:
        """True if a RCPT was answered with 250."""
        return bool(self.rcpt_tos or self.discarded)

    def skips_for(self, address: str) -> frozenset[str]:
        """Return the checks and filters that `address`, the recipient of the current RCPT, skips."""
        if self.recipient_skips is not None:
            return self.recipient_skips
        is_role = canonical_local_part(split(address)[0]) in ROLE_ADDRESSES
        return self.skips | REPUTATION_CHECKS if is_role else self.skips

    def drop_content(self) -> None:
        """Free the content now, even if a late callback still refers to the transaction."""
        self.content_blocks = []
        if self.chunks is not None:
            self.chunks.forget()


def stored_bytes(address: str, dsn: tuple[str, str], found: RecipientAnswer | None) -> int:
    """Return an upper bound for the bytes that one RCPT adds to the message's log entry."""
    notify, original = dsn
    if found is None or found.addresses == (address,):
        return len((address + notify + original).encode()) + _RECIPIENT_OVERHEAD_BYTES
    each_bytes = len(notify) + len((original or original_recipient(address)).encode()) + _RECIPIENT_OVERHEAD_BYTES
    expansion_bytes = len(address.encode()) + _RECIPIENT_OVERHEAD_BYTES
    return expansion_bytes + len("".join(found.addresses).encode()) + len(found.addresses) * each_bytes


def merge_notify(envelope: Transaction, targets: Sequence[str], notify: str) -> None:
    """Let a RCPT with this NOTIFY hear of failures, also of the `targets` that an earlier RCPT has reached."""
    if notify and "FAILURE" not in notify:
        return
    for address in targets:
        earlier, original = envelope.dsn.get(address, ("", ""))
        if earlier and "FAILURE" not in earlier:
            envelope.dsn[address] = ("FAILURE" if earlier == "NEVER" else f"{earlier},FAILURE", original)


def note_overlap(envelope: Transaction, address: str, targets: Sequence[str], present: set[str]) -> None:
    """Remember the alias `address` if it leads to one of the recipients that are `present` already."""
    if len(envelope.overlapping) < OVERLAPPING_MAX and any(each != address and each in present for each in targets):
        envelope.overlapping[address] = targets


def further_aliases(envelope: Transaction) -> list[tuple[str, str]]:
    """Return the entries for aliases that end `DsnRequest.recipients`, as far as the envelope has room.

    A recipient has one ORCPT. It lacks the alias if the client has sent its own, or has reached that recipient twice.
    """
    if not envelope.overlapping and not (envelope.originals and envelope.dsn):
        return []
    ordinals = {address: ordinal for ordinal, address in enumerate(envelope.rcpt_tos)}
    targets = {alias: list(addresses) for alias, addresses in envelope.overlapping.items()}
    for address, (_, orcpt) in envelope.dsn.items():
        alias = envelope.originals.get(address)
        if orcpt and alias and alias not in envelope.overlapping and original_address(orcpt) != alias:
            targets.setdefault(alias, []).append(address)
    room_bytes = min(ALIASES_BYTES_MAX, ENVELOPE_BYTES_MAX - envelope.recipients_bytes)
    aliases = []
    for alias, addresses in targets.items():
        numbers = ",".join([str(ordinals[address]) for address in addresses if address in ordinals])
        orcpt = original_recipient(alias)
        room_bytes -= len(numbers) + len(orcpt.encode()) + _PAIR_BYTES
        if room_bytes < 0:
            break
        if numbers and orcpt:
            aliases.append((numbers, orcpt))
    return aliases
