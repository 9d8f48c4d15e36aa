"""The encoding of the mail queue's commands in the log.

Bytes, big endian: `op u8 | version u8 | header length u32 | header | body`.

The header is MessagePack (an array: fields in the order below). The body is raw message bytes, so it can be located by
an offset into the command, and applying a command does not parse it.

    op              header                                         body
    ACCEPT          envelope, upload id and its chunks; in         the message, or what follows its chunks
                    version 3 also `DsnRequest` or nil, and
                    `Forwarded` or nil; in version 4 also the
                    reason for which it is held, the id in its
                    `Received:` line, TLS, and its Message-ID; in
                    version 5 also the results of the sender
                    checks, and the names of the rules that acted;
                    in version 7 also its fingerprint; in version 8
                    also its `Provenance`; in version 9 also its
                    `HeaderSummary`; in version 10 also each `MailReport`;
                    in version 11 also whether it came by HTTP, and
                    the token's name
    CHUNK           upload id, number from 0                       a part of a message
    FORGET_UPLOAD   upload id                                      -
    OUTCOMES        outcomes; each with its bounce's length        the bounces, one after the other
                    and, in version 4, the bounce's recipients,
                    and the server and TLS of each result; in
                    version 7 also a second bounce's length,
                    flags and recipients; in version 11 also
                    the verdicts of a result that has one
    HOLD, RELEASE,  ids; or none, and then up to `limit` of those  -
    DELETE, FLUSH   above `after` and not above `to`
    KEY_PUT         key, revision it must be at (nil: any)         the value
    KEY_DELETE      key, revision it must be at (nil: any)         -
    RECORD          space, key, whether there is a value,          the value
                    revision it must be at (nil: any)
    HOLD_POISON     id, the epoch of its owner, the reason         -
    EXPIRE_QUARANTINE   ids; deletes those that are quarantined    -
    DRAFT           nothing                                        a packed text of the service's document
    ACTIVATE        draft, the newest revision, author, summary    -
    ABANDON         draft                                          -
    RECORD_BATCH    space; for each record its key, value (nil:    -
                    delete) and revision it must be at (nil: any)
    MOVE            the new owner; each id with its present epoch  -
    EXPIRE_KEPT     ids; drops those that are kept                 -
    DELETE_RECIPIENTS   ids, each with the ordinals to delete      -

The proposer enforces the limits. Applying checks only for what would break the state machine: a malformed command is
refused, identically on every node. A command from a newer release (an unknown op, or a higher version) stops the node
until it is upgraded.

KEY_PUT and KEY_DELETE have version 2, RECORD has 3, HOLD_POISON has 4, those after it have 5, MOVE and
EXPIRE_KEPT have 6, DELETE_RECIPIENTS has 10, and all others 1.
ACCEPT also exists in version 3, for a message whose sender asked for notifications or that an alias forwards. ACCEPT
and OUTCOMES also exist in version 4, which a cluster uses from level 3 on. Version 5 of ACCEPT is only for mail that
has one of its fields, and so are versions 7 to 11. Likewise for versions 7 and 11 of OUTCOMES.
A new command gets the version of the next release, and is proposed only once the cluster has reached that release's
level (`cluster/base/level.py`): version 3 from level 2, version 4 from level 3, version 5 from level 4, and so on.

The compiled fast path also reads ACCEPT and OUTCOMES, in the versions that are named in `_formats.pxd`.
"""

import enum
import struct
from collections.abc import Sequence
from typing import Annotated, Any, Final

import msgspec

from smtpraft.spool.types import (
    CHUNK_BYTES,
    NO_SUMMARY,
    ORDINAL_MAX,
    DsnRequest,
    Envelope,
    Forwarded,
    HeaderSummary,
    MailReport,
    Outcome,
    Provenance,
    RecipientState,
    number_of,
)

ONE_ENTRY_BYTES_MAX: Final = CHUNK_BYTES
"""The limit for envelope plus content in one entry. A larger message is replicated in chunks."""

ACCEPT: Final = 1
CHUNK: Final = 2
FORGET_UPLOAD: Final = 3
OUTCOMES: Final = 4
HOLD: Final = 5
RELEASE: Final = 6
DELETE: Final = 7
FLUSH: Final = 8
KEY_PUT: Final = 9
KEY_DELETE: Final = 10
RECORD: Final = 11
HOLD_POISON: Final = 12
EXPIRE_QUARANTINE: Final = 13
DRAFT: Final = 14
ACTIVATE: Final = 15
ABANDON: Final = 16
RECORD_BATCH: Final = 17
MOVE: Final = 18
EXPIRE_KEPT: Final = 19
DELETE_RECIPIENTS: Final = 20
OPERATOR_OPS: Final = (HOLD, RELEASE, DELETE, FLUSH)
OF_NAMED_MESSAGES: Final = frozenset(
    bytes((op,)) for op in (ACCEPT, CHUNK, FORGET_UPLOAD, OUTCOMES, KEY_PUT, KEY_DELETE)
)
"""The first bytes of the commands that refer to messages only by number, or to no message. RECORD is not one of them:
it may disable a login, which concerns the messages after it, and not those before."""

FLAG_SMTPUTF8: Final = 1
FLAG_8BITMIME: Final = 2
FLAG_BOUNCE: Final = 4
FLAG_CHUNKED: Final = 8
FLAG_EXTRAS: Final = 16
FLAG_WARNED: Final = 32
FLAG_DOUBLE_BOUNCE: Final = 64
FLAG_OWN: Final = 128  # of an outcome, and of its notification: the mail is from a user or a trusted client
FLAG_FAILURE: Final = 256  # of a notification: it reports a failure to a sender
FLAG_ROUTINE: Final = 512  # `Outcome.is_routine`; also of its notification, and of the message if that is kept
FLAG_NO_REPLY: Final = 1024  # `Outcome.is_no_reply`; also of its notification
FLAG_LOOP: Final = 2048  # `Outcome.is_loop`
FLAG_KEYED: Final = 4096  # of a message: it got a row in table `fingerprints`
FLAG_SILENCED: Final = 8192  # `Outcome.is_silenced`; older releases ignore it
FLAG_ON_HOLD: Final = 16384
"""Of a quarantined, kept or notifying message: an operator has held it too, so the help desk may not release it.

The mark changes nothing else. The message expires as before, and a release by filter treats it as before.
"""
FLAG_REDUCED: Final = 32768  # of a message: an operator has deleted some of its recipients
FLAG_POSTED: Final = 65536  # of a message: it came by HTTP
FLAGS_FROM_CLIENT: Final = FLAG_SMTPUTF8 | FLAG_8BITMIME

STATES: Final = tuple(RecipientState)
"""Recipient states, indexed by the numbers that commands and the database use. Append only."""
STATE_NUMBERS: Final = {state: number for number, state in enumerate(STATES)}
_NO_RESULTS: Final = (RecipientState.QUEUED, RecipientState.DELETED)

REPLY_CHARS_MAX: Final = 1000  # a reply can have several lines of 512 (RFC 5321 §4.5.3.1.5)
REASON_CHARS_MAX: Final = 200  # it is stored with each open recipient
SERVER_CHARS_MAX: Final = 320  # a host name and an address
FINGERPRINT_BYTES: Final = 16
OUTCOMES_MAX: Final = 1000  # per command; each may need one of the 4095 ordinals for its bounce
COPY_ORDINAL_OFFSET: Final = 2048  # a second bounce has the first one's ordinal plus this
OPERATOR_BATCH_MAX: Final = 2000  # messages per operator command: about 20 ms to apply

_PREFIX: Final = struct.Struct(">BBI")
PREFIX_BYTES: Final = _PREFIX.size

_I63 = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]  # the range of an SQLite integer
_I32 = Annotated[int, msgspec.Meta(ge=0, le=2**31 - 1)]
_Delay = Annotated[int, msgspec.Meta(ge=0, le=2**40)]  # 34 years in milliseconds: sums stay in 63 bits


class Refusal(enum.IntEnum):
    """The result of a command that changed nothing; the same on every node. Part of the digest, so append only."""

    MALFORMED = 1
    NO_RECIPIENTS = 2
    UPLOAD_INCOMPLETE = 3
    CHUNK_REPEATED = 4
    MAP_FULL = 5
    SPACE_FULL = 6


class NewerCommand(ValueError):
    """A command that a newer release wrote."""


class AcceptHeader(msgspec.Struct, array_like=True, frozen=True, gc=False):
    sender: str
    recipients: list[str]
    flags: _I32
    client_host: str
    helo: str
    auth: str
    upload: _I63 = 0
    chunk_count: _I32 = 0
    chunk_bytes: _I63 = 0


class AcceptMoreHeader(AcceptHeader, array_like=True, frozen=True, gc=False):
    dsn: DsnRequest | None = None
    forwarded: Forwarded | None = None


class FullAcceptHeader(AcceptMoreHeader, array_like=True, frozen=True, gc=False):
    reason: Annotated[str, msgspec.Meta(max_length=REASON_CHARS_MAX)] = ""
    """Unless empty, the message is held from its commit on. A separate HOLD would race with its delivery."""
    trace: str = ""
    """This and the next fields are for the history. The queue does not store them."""
    tls: str = ""
    message_id: str = ""


class JudgedAcceptHeader(FullAcceptHeader, array_like=True, frozen=True, gc=False):
    sender_results: str = ""
    rules: tuple[str, ...] = ()


class KeyedAcceptHeader(JudgedAcceptHeader, array_like=True, frozen=True, gc=False):
    """A repeat gets the id of its first copy, so the result is predicted only if `first_copies` rules a repeat out."""

    fingerprint: Annotated[bytes, msgspec.Meta(max_length=FINGERPRINT_BYTES)] = b""


class MarkedAcceptHeader(KeyedAcceptHeader, array_like=True, frozen=True, gc=False):
    provenance: Provenance | None = None


class SummaryAcceptHeader(MarkedAcceptHeader, array_like=True, frozen=True, gc=False):
    summary: HeaderSummary = NO_SUMMARY
    """For the history. The queue does not store it."""


class ReportAcceptHeader(SummaryAcceptHeader, array_like=True, frozen=True, gc=False):
    reports: tuple[MailReport, ...] = ()
    """For the history. The queue does not store them."""


class PostedAcceptHeader(ReportAcceptHeader, array_like=True, frozen=True, gc=False):
    is_posted: bool = False
    token: str = ""
    """For the history. The queue does not store it."""


class ChunkHeader(msgspec.Struct, array_like=True, frozen=True, gc=False):
    upload: _I63
    number: _I32


class ForgetHeader(msgspec.Struct, array_like=True, frozen=True, gc=False):
    upload: _I63


class ResultHeader(msgspec.Struct, array_like=True, frozen=True, gc=False):
    ordinal: _I32
    attempt: _I32
    state: Annotated[
        int, msgspec.Meta(ge=STATE_NUMBERS[RecipientState.DEFERRED], le=STATE_NUMBERS[RecipientState.EXPIRED])
    ]
    delay_ms: _Delay
    status: str
    reply: str


class OutcomeHeader(msgspec.Struct, array_like=True, frozen=True, gc=False):
    number: _I63
    epoch: _I63
    results: Sequence[ResultHeader]
    bounce_bytes: _I32
    bounce_flags: _I32


class OutcomesHeader(msgspec.Struct, array_like=True, frozen=True, gc=False):
    outcomes: Annotated[list[OutcomeHeader], msgspec.Meta(max_length=ORDINAL_MAX)]


class FullResultHeader(ResultHeader, array_like=True, frozen=True, gc=False):
    server: str = ""
    """This and the next field are for the history. The queue does not store them."""
    tls: str = ""


class FullOutcomeHeader(OutcomeHeader, array_like=True, frozen=True, gc=False):
    results: Sequence[FullResultHeader]
    bounce_recipients: tuple[str, ...] = ()


class FullOutcomesHeader(msgspec.Struct, array_like=True, frozen=True, gc=False):
    outcomes: Annotated[list[FullOutcomeHeader], msgspec.Meta(max_length=ORDINAL_MAX)]


class CopiedOutcomeHeader(FullOutcomeHeader, array_like=True, frozen=True, gc=False):
    copy_bytes: _I32 = 0
    """How many of `bounce_bytes`, at their end, are the second bounce."""
    copy_flags: _I32 = 0
    copy_recipients: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if self.copy_bytes and not (self.copy_bytes < self.bounce_bytes and self.copy_recipients):
            raise ValueError("a second bounce needs a first one, and a recipient")


class CopiedOutcomesHeader(FullOutcomesHeader, array_like=True, frozen=True, gc=False):
    outcomes: Annotated[list[CopiedOutcomeHeader], msgspec.Meta(max_length=OUTCOMES_MAX)]  # type: ignore[assignment]


class VerdictResultHeader(FullResultHeader, array_like=True, frozen=True, gc=False):
    is_dead: bool = False
    is_moving: bool = False


class VerdictOutcomeHeader(CopiedOutcomeHeader, array_like=True, frozen=True, gc=False):
    results: Sequence[VerdictResultHeader]


class VerdictOutcomesHeader(FullOutcomesHeader, array_like=True, frozen=True, gc=False):
    outcomes: Annotated[list[VerdictOutcomeHeader], msgspec.Meta(max_length=OUTCOMES_MAX)]  # type: ignore[assignment]


class OperatorHeader(msgspec.Struct, array_like=True, frozen=True, gc=False):
    numbers: list[_I63] | None
    after: _I63 = 0
    to: _I63 = 0
    limit: Annotated[int, msgspec.Meta(ge=0, le=100_000)] = 0


class RecipientsHeader(msgspec.Struct, array_like=True, frozen=True, gc=False):
    messages: Annotated[list[tuple[_I63, list[_I32]]], msgspec.Meta(max_length=OPERATOR_BATCH_MAX)]
    """The number of each, and the ordinals of some of its recipients."""


class KeyHeader(msgspec.Struct, array_like=True, frozen=True, gc=False):
    key: str
    expected: _I63 | None = None


class RecordHeader(msgspec.Struct, array_like=True, frozen=True, gc=False):
    space: _I32
    key: str
    present: bool
    expected: _I63 | None = None


class RecordBatchHeader(msgspec.Struct, array_like=True, frozen=True, gc=False):
    space: _I32
    changes: list[tuple[str, bytes | None, _I63 | None]]


class PoisonHeader(msgspec.Struct, array_like=True, frozen=True, gc=False):
    number: _I63
    epoch: _I63
    reason: Annotated[str, msgspec.Meta(max_length=REASON_CHARS_MAX)]


class MoveHeader(msgspec.Struct, array_like=True, frozen=True, gc=False):
    to: str
    messages: Annotated[list[tuple[_I63, _I63]], msgspec.Meta(max_length=OPERATOR_BATCH_MAX)]
    """The number and the epoch of each."""


class DraftHeader(msgspec.Struct, array_like=True, frozen=True, gc=False):
    pass


class ActivateHeader(msgspec.Struct, array_like=True, frozen=True, gc=False):
    draft: _I63
    expected: _I63
    author: Annotated[str, msgspec.Meta(max_length=REASON_CHARS_MAX)]
    summary: Annotated[str, msgspec.Meta(max_length=REASON_CHARS_MAX)]


class AbandonHeader(msgspec.Struct, array_like=True, frozen=True, gc=False):
    draft: _I63


type RevisionHeader = DraftHeader | ActivateHeader | AbandonHeader
type Header = (
    AcceptHeader
    | ChunkHeader
    | ForgetHeader
    | OutcomesHeader
    | FullOutcomesHeader
    | OperatorHeader
    | RecipientsHeader
    | KeyHeader
    | RecordHeader
    | RecordBatchHeader
    | PoisonHeader
    | MoveHeader
    | RevisionHeader
)

_encode_header: Final = msgspec.msgpack.Encoder().encode
_decoders: Final[dict[int, msgspec.msgpack.Decoder[Header]]] = {
    ACCEPT: msgspec.msgpack.Decoder(AcceptHeader),
    CHUNK: msgspec.msgpack.Decoder(ChunkHeader),
    FORGET_UPLOAD: msgspec.msgpack.Decoder(ForgetHeader),
    OUTCOMES: msgspec.msgpack.Decoder(OutcomesHeader),
    HOLD: msgspec.msgpack.Decoder(OperatorHeader),
    RELEASE: msgspec.msgpack.Decoder(OperatorHeader),
    DELETE: msgspec.msgpack.Decoder(OperatorHeader),
    FLUSH: msgspec.msgpack.Decoder(OperatorHeader),
    KEY_PUT: msgspec.msgpack.Decoder(KeyHeader),
    KEY_DELETE: msgspec.msgpack.Decoder(KeyHeader),
    RECORD: msgspec.msgpack.Decoder(RecordHeader),
    HOLD_POISON: msgspec.msgpack.Decoder(PoisonHeader),
    EXPIRE_QUARANTINE: msgspec.msgpack.Decoder(OperatorHeader),
    DRAFT: msgspec.msgpack.Decoder(DraftHeader),
    ACTIVATE: msgspec.msgpack.Decoder(ActivateHeader),
    ABANDON: msgspec.msgpack.Decoder(AbandonHeader),
    RECORD_BATCH: msgspec.msgpack.Decoder(RecordBatchHeader),
    MOVE: msgspec.msgpack.Decoder(MoveHeader),
    EXPIRE_KEPT: msgspec.msgpack.Decoder(OperatorHeader),
    DELETE_RECIPIENTS: msgspec.msgpack.Decoder(RecipientsHeader),
}
_VERSIONS: Final = dict.fromkeys(_decoders, 1) | {
    KEY_PUT: 2,
    KEY_DELETE: 2,
    RECORD: 3,
    HOLD_POISON: 4,
    EXPIRE_QUARANTINE: 5,
    DRAFT: 5,
    ACTIVATE: 5,
    ABANDON: 5,
    RECORD_BATCH: 5,
    MOVE: 6,
    EXPIRE_KEPT: 6,
    DELETE_RECIPIENTS: 10,
}
_MORE_VERSION: Final = 3
_COPIED_VERSION: Final = 7
_FULL_VERSION: Final = 4
_JUDGED_VERSION: Final = 5
_KEYED_VERSION: Final = 7
_MARKED_VERSION: Final = 8
_SUMMARY_VERSION: Final = 9
_REPORT_VERSION: Final = 10
_POSTED_VERSION: Final = 11
_VERDICT_VERSION: Final = 11
_ACCEPT_VERSIONS: Final = {
    AcceptHeader: 1,
    AcceptMoreHeader: _MORE_VERSION,
    FullAcceptHeader: _FULL_VERSION,
    JudgedAcceptHeader: _JUDGED_VERSION,
    KeyedAcceptHeader: _KEYED_VERSION,
    MarkedAcceptHeader: _MARKED_VERSION,
    SummaryAcceptHeader: _SUMMARY_VERSION,
    ReportAcceptHeader: _REPORT_VERSION,
    PostedAcceptHeader: _POSTED_VERSION,
}
_OUTCOME_VERSIONS: Final[dict[type, int]] = {
    OutcomeHeader: 1,
    FullOutcomeHeader: _FULL_VERSION,
    CopiedOutcomeHeader: _COPIED_VERSION,
    VerdictOutcomeHeader: _VERDICT_VERSION,
}
_later_decoders: Final[dict[tuple[int, int], msgspec.msgpack.Decoder[Header]]] = {
    (ACCEPT, _MORE_VERSION): msgspec.msgpack.Decoder(AcceptMoreHeader),
    (ACCEPT, _FULL_VERSION): msgspec.msgpack.Decoder(FullAcceptHeader),
    (ACCEPT, _JUDGED_VERSION): msgspec.msgpack.Decoder(JudgedAcceptHeader),
    (ACCEPT, _KEYED_VERSION): msgspec.msgpack.Decoder(KeyedAcceptHeader),
    (ACCEPT, _MARKED_VERSION): msgspec.msgpack.Decoder(MarkedAcceptHeader),
    (ACCEPT, _SUMMARY_VERSION): msgspec.msgpack.Decoder(SummaryAcceptHeader),
    (ACCEPT, _REPORT_VERSION): msgspec.msgpack.Decoder(ReportAcceptHeader),
    (ACCEPT, _POSTED_VERSION): msgspec.msgpack.Decoder(PostedAcceptHeader),
    (OUTCOMES, _FULL_VERSION): msgspec.msgpack.Decoder(FullOutcomesHeader),
    (OUTCOMES, _COPIED_VERSION): msgspec.msgpack.Decoder(CopiedOutcomesHeader),
    (OUTCOMES, _VERDICT_VERSION): msgspec.msgpack.Decoder(VerdictOutcomesHeader),
}


def decode(data: bytes | memoryview) -> tuple[int, Header, int] | Refusal:
    """Return (op, header, offset of the body) for a command, or a `Refusal` if it is malformed.

    Raises:
        NewerCommand: a newer release wrote the command.
    """
    if len(data) < PREFIX_BYTES:
        return Refusal.MALFORMED
    op, version, header_bytes = _PREFIX.unpack_from(data)
    known = _VERSIONS.get(op, 0)
    decode_header = _decoders[op].decode if known else None
    if version > known and (op, version) in _later_decoders:
        known, decode_header = version, _later_decoders[op, version].decode
    if version > known or decode_header is None:
        raise NewerCommand(f"command {op} of version {version}, we know {f'up to {known}' if known else 'none such'}")
    body_offset = PREFIX_BYTES + header_bytes
    if version != known or body_offset > len(data):
        return Refusal.MALFORMED
    try:
        return op, decode_header(memoryview(data)[PREFIX_BYTES:body_offset]), body_offset
    except msgspec.DecodeError, UnicodeDecodeError:
        return Refusal.MALFORMED


def _encode(op: int, header: Header, body: Sequence[bytes | memoryview] = (), version: int = 0) -> bytes:
    head = _encode_header(header)
    return b"".join((_PREFIX.pack(op, version or _VERSIONS[op], len(head)), head, *body))


def accept_header(envelope: Envelope, *, upload: int = 0, chunk_count: int = 0, chunk_bytes: int = 0) -> AcceptHeader:
    """Return the header of an ACCEPT command for `envelope`.

    Raises:
        ValueError: there is no recipient.
    """
    if not envelope.recipients:
        raise ValueError("a message needs a recipient")
    flags = (FLAG_SMTPUTF8 if envelope.smtputf8 else 0) | (FLAG_8BITMIME if envelope.body_8bitmime else 0)
    fields = (
        envelope.sender,
        list(envelope.recipients),
        flags,
        envelope.client_host,
        envelope.helo,
        envelope.auth,
        upload,
        chunk_count,
        chunk_bytes,
    )
    has_summary = envelope.summary != NO_SUMMARY or bool(envelope.reports) or envelope.is_posted
    if envelope.held or envelope.trace or envelope.fingerprint or envelope.provenance is not None or has_summary:
        reason = envelope.held and _utf8(envelope.held[:REASON_CHARS_MAX])
        more = (envelope.dsn, envelope.forwarded, reason, envelope.trace, envelope.tls, envelope.message_id)
        marks = (envelope.sender_results, envelope.rules, envelope.fingerprint, envelope.provenance)
        if envelope.is_posted:
            return PostedAcceptHeader(*fields, *more, *marks, envelope.summary, envelope.reports, True, envelope.token)
        if envelope.reports:
            return ReportAcceptHeader(*fields, *more, *marks, envelope.summary, envelope.reports)
        if has_summary:
            return SummaryAcceptHeader(*fields, *more, *marks, envelope.summary)
        if envelope.provenance is not None:
            return MarkedAcceptHeader(*fields, *more, *marks)
        if envelope.fingerprint:
            return KeyedAcceptHeader(*fields, *more, envelope.sender_results, envelope.rules, envelope.fingerprint)
        if envelope.sender_results or envelope.rules:
            return JudgedAcceptHeader(*fields, *more, envelope.sender_results, envelope.rules)
        return FullAcceptHeader(*fields, *more)
    if envelope.dsn is None and envelope.forwarded is None:
        return AcceptHeader(*fields)
    return AcceptMoreHeader(*fields, envelope.dsn, envelope.forwarded)


def is_held(header: AcceptHeader) -> bool:
    """True if the message is held from its commit on."""
    return isinstance(header, FullAcceptHeader) and header.reason != ""


def fingerprint_of_header(header: Header) -> bytes:
    """Return the fingerprint of a message with a key, or b""."""
    return header.fingerprint if isinstance(header, KeyedAcceptHeader) else b""


def fingerprint_in(command: memoryview) -> bytes:
    """Return the fingerprint that the queue will find in a command, or b"". Raises NewerCommand like `decode`."""
    if len(command) < PREFIX_BYTES or command[0] != ACCEPT or command[1] < _KEYED_VERSION:
        return b""
    decoded = decode(command)
    return b"" if isinstance(decoded, Refusal) else fingerprint_of_header(decoded[1])


def encode_header(header: Header) -> bytes:
    """Return `header` as it is in a command."""
    return _encode_header(header)


def encode_acceptance(header: AcceptHeader, body: Sequence[bytes | memoryview]) -> bytes:
    """Return an ACCEPT command. The message consists of the chunks that `header` names, followed by `body`.

    Raises:
        ValueError: an address or name cannot be encoded as UTF-8.
    """
    return _encode(ACCEPT, header, body, _ACCEPT_VERSIONS[type(header)])


def fits_one_entry(envelope: Envelope, content: Sequence[bytes]) -> bool:
    """True if a message fits into one command. A larger one is replicated in chunks."""
    return envelope_bytes(envelope) + sum(map(len, content)) <= ONE_ENTRY_BYTES_MAX


def envelope_bytes(envelope: Envelope) -> int:
    """Estimate the encoded size of an envelope. A thousand recipients can take 250 kB."""
    size_bytes = sum(map(len, envelope.recipients)) * (4 if envelope.smtputf8 else 1)
    if envelope.dsn is not None:
        size_bytes += sum(len(notify) + len(original) for notify, original in envelope.dsn.recipients)
    if envelope.forwarded is not None:
        size_bytes += len(envelope.forwarded.sender) + 3 * len(envelope.forwarded.recipients)
    if envelope.provenance is not None:
        size_bytes += len(_encode_header(envelope.provenance))
    if envelope.reports:
        size_bytes += len(_encode_header(envelope.reports))
    return size_bytes


def encode_accept(
    envelope: Envelope,
    body: Sequence[bytes | memoryview],
    *,
    upload: int = 0,
    chunk_count: int = 0,
    chunk_bytes: int = 0,
) -> bytes:
    """Return an ACCEPT command for `envelope`. Raises ValueError like `accept_header` and `encode_acceptance`."""
    header = accept_header(envelope, upload=upload, chunk_count=chunk_count, chunk_bytes=chunk_bytes)
    return encode_acceptance(header, body)


def encode_chunk(upload: int, number: int, body: Sequence[bytes | memoryview]) -> bytes:
    return _encode(CHUNK, ChunkHeader(upload, number), body)


def encode_forget_upload(upload: int) -> bytes:
    return _encode(FORGET_UPLOAD, ForgetHeader(upload))


def outcome_header(outcome: Outcome, *, names_servers: bool = False, with_verdicts: bool = False) -> OutcomeHeader:
    """Return the form of `outcome` that an OUTCOMES command contains. `with_verdicts` needs `Feature.VERDICTS`.

    Raises:
        ValueError: the message id is invalid, the bounce is too long, or a result is missing or invalid.
    """
    return outcome_headers([outcome], names_servers=names_servers, with_verdicts=with_verdicts)[0]


def outcome_headers(
    outcomes: Sequence[Outcome], *, names_servers: bool = False, with_verdicts: bool = False
) -> list[OutcomeHeader]:
    """Return `outcome_header` of each outcome. Results that consecutive outcomes share are checked only once."""
    headers: list[OutcomeHeader] = []
    shared = None
    for outcome in outcomes:
        if outcome.results is not shared:
            shared = outcome.results
            results, kind = _outcome_results(outcome, names_servers, with_verdicts)
        if outcome == Outcome(outcome.message, outcome.epoch, outcome.results):
            headers.append(kind(number_of(outcome.message), outcome.epoch, results, 0, 0))
        else:
            headers.append(_flagged_outcome(outcome, results, kind))
    return headers


def _outcome_results(
    outcome: Outcome, names_servers: bool, with_verdicts: bool
) -> tuple[list[Any], type[OutcomeHeader]]:
    """Return the outcome's results, and the oldest version of an outcome that can hold them."""
    if not outcome.results:
        raise ValueError(f"an outcome for {outcome.message} without results")
    kind: type[OutcomeHeader] = FullOutcomeHeader if names_servers else OutcomeHeader
    results: list[Any] = []
    for result in outcome.results:
        if result.state in _NO_RESULTS:
            raise ValueError(f"an attempt at {outcome.message} cannot end in {result.state}")
        if not 0 <= result.delay_ms <= 2**40 or result.attempt < 1 or result.ordinal < 0:
            raise ValueError(f"out of bounds: {result}")
        reply = _utf8(result.reply[:REPLY_CHARS_MAX])
        facts = (result.ordinal, result.attempt, STATE_NUMBERS[result.state], result.delay_ms, result.status, reply)
        where = (_utf8(result.server[:SERVER_CHARS_MAX]), result.tls) if names_servers else ("", "")
        if with_verdicts and (result.is_dead or result.is_moving):
            kind = VerdictOutcomeHeader
            results.append(VerdictResultHeader(*facts, *where, result.is_dead, result.is_moving))
        elif names_servers:
            results.append(FullResultHeader(*facts, *where))
        else:
            results.append(ResultHeader(*facts))
    return results, kind


def _flagged_outcome(outcome: Outcome, results: list[Any], kind: type[OutcomeHeader]) -> OutcomeHeader:
    """Return the header of an outcome that has a notification or flags, in the version `kind` or a later one."""
    if len(outcome.bounce) > CHUNK_BYTES:
        raise ValueError(f"a bounce of {len(outcome.bounce)} bytes: at most {CHUNK_BYTES}")
    flags = FLAG_SMTPUTF8 if outcome.bounce_smtputf8 else 0
    if not outcome.bounce.isascii():
        flags |= FLAG_8BITMIME
    if outcome.warns:
        flags |= FLAG_WARNED
    if outcome.is_own:
        flags |= FLAG_OWN
    if outcome.is_silenced:
        flags |= FLAG_SILENCED
    flags |= FLAG_ROUTINE * outcome.is_routine | FLAG_NO_REPLY * outcome.is_no_reply | FLAG_LOOP * outcome.is_loop
    fields = (number_of(outcome.message), outcome.epoch, results, len(outcome.notifications), flags)
    has_verdicts = kind is VerdictOutcomeHeader
    if (copy := outcome.copy) is not None:
        copy_flags = flags & FLAG_ROUTINE | FLAG_NO_REPLY * copy.is_no_reply
        copied = VerdictOutcomeHeader if has_verdicts else CopiedOutcomeHeader
        return copied(*fields, outcome.bounce_recipients, len(copy.content), copy_flags, copy.recipients)
    if outcome.bounce and outcome.bounce_recipients:
        return (VerdictOutcomeHeader if has_verdicts else FullOutcomeHeader)(*fields, outcome.bounce_recipients)
    return kind(*fields)


def outcome_bytes(header: OutcomeHeader) -> int:
    """Return the encoded size of an outcome in bytes, including its bounce."""
    return len(_encode_header(header)) + header.bounce_bytes


def encode_outcomes(headers: Sequence[OutcomeHeader], bounces: Sequence[bytes]) -> bytes:
    """Return an OUTCOMES command. `bounces` has the non-empty bounces, in the order of the outcomes."""
    version = max([_OUTCOME_VERSIONS[kind] for kind in set(map(type, headers))], default=1)
    listed: list[Any] = list(headers)
    return _encode(OUTCOMES, OutcomesHeader(listed), bounces, version)


def encode_operator(op: int, numbers: Sequence[int] | None, after: int = 0, to: int = 0, limit: int = 0) -> bytes:
    """Return an operator's command: for the messages in `numbers`, or for up to `limit` of those in (after, to]."""
    assert op in (*OPERATOR_OPS, EXPIRE_QUARANTINE, EXPIRE_KEPT), f"op {op}"
    return _encode(op, OperatorHeader(None if numbers is None else list(numbers), after, to, limit))


def encode_delete_recipients(messages: list[tuple[int, list[int]]]) -> bytes:
    """Return the command that deletes recipients: for each message, its number and their ordinals."""
    return _encode(DELETE_RECIPIENTS, RecipientsHeader(messages))


def encode_hold_poison(number: int, epoch: int, reason: str) -> bytes:
    """Return the command with which a message's owner holds it as poison."""
    return _encode(HOLD_POISON, PoisonHeader(number, epoch, _utf8(reason[:REASON_CHARS_MAX])))


def encode_move(to: str, messages: list[tuple[int, int]]) -> bytes:
    """Return the command with which an owner gives messages, each as (number, epoch), to the node `to`."""
    return _encode(MOVE, MoveHeader(to, messages))


def encode_key(op: int, key: str, expected: int | None, value: bytes) -> bytes:
    """Return a KEY_PUT or KEY_DELETE command. Unless `expected` is None, it applies only at that revision."""
    assert op in (KEY_PUT, KEY_DELETE), f"op {op}"
    return _encode(op, KeyHeader(key, expected), (value,))


def encode_record(space: int, key: str, value: bytes | None, expected: int | None = None) -> bytes:
    """Return the command that writes a record, or deletes it if `value` is None; see `encode_key` for `expected`."""
    return _encode(RECORD, RecordHeader(space, key, value is not None, expected), (value or b"",))


def encode_record_batch(space: int, changes: list[tuple[str, bytes | None, int | None]]) -> bytes:
    """Return the command that makes all of these changes or none. Each is (key, value, expected), as for one record."""
    return _encode(RECORD_BATCH, RecordBatchHeader(space, changes))


def encode_draft(packed: bytes) -> bytes:
    """Return a DRAFT command. `database/revisions.py` describes it, and the next two."""
    return _encode(DRAFT, DraftHeader(), (packed,))


def encode_activate(draft: int, expected: int, author: str, summary: str) -> bytes:
    return _encode(ACTIVATE, ActivateHeader(draft, expected, _one_line(author), _one_line(summary)))


def encode_abandon(draft: int) -> bytes:
    return _encode(ABANDON, AbandonHeader(draft))


def _one_line(text: str) -> str:
    return "".join(character if character.isprintable() else " " for character in text[:REASON_CHARS_MAX])


def message_flags(flags: int) -> int:
    """Return `flags` without the bits that only the state machine may set."""
    return flags & FLAGS_FROM_CLIENT


def _utf8(text: str) -> str:
    """Return `text` without lone surrogates: a remote server's reply may hold any bytes."""
    return text if text.isascii() else text.encode("utf-8", "replace").decode()
