"""The frames between the filter process and its parent, which is a node or an SMTP worker.

Frame, big endian: `length u32 | kind u8 | body`. The length counts kind and body. The body of a `VALUE` frame is one of
the structs below, in MessagePack. The body of a `PART` frame is `session u64 | content`.

    parent → filter process                     filter process → parent
    FilterSetup     after RELEASE               Started         the filters are created
    MailStep        ─┐                          AtWork          a filter begins a step, or makes progress
    RcptStep         ├─ one at a time           PART…           the new beginning of a changed message
    PART… DataStep  ─┘  for each session        StepResult      one for each step
    EndSession      also cancels its step       LogLine
    ProbeStep       in a session of its own
"""

import struct
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from smtpraft.config import SmtpSettings
from smtpraft.policy.filters.interface import ClientFacts, SenderResults
from smtpraft.runtime.frames import HEAD, frame

SESSION: Final = struct.Struct(">Q")
VALUE: Final = 1
PART: Final = 2
PART_BYTES: Final = 128 * 1024  # the parent's loop copies one part at a time

FILTER_FAILED: Final = "451 4.7.1 Error: a mail filter failed, try again later"


class _Value(msgspec.Struct, array_like=True, frozen=True, tag=True):
    pass


class FilterSetup(_Value, frozen=True):
    """What the filter process needs to create its filters. A later one has other settings for the same filters."""

    settings: SmtpSettings
    nameservers: list[str]
    log_level: int
    is_eager: bool
    """True to create all filters now, False to create each at its first use."""
    is_trial: bool = False
    """True to try the filters for a reload, and to report the result in `Started`."""


class MailStep(_Value, frozen=True):
    """Begins a transaction, and the session if its number is new."""

    session: int
    client: ClientFacts
    id: str
    sender: str
    options: list[str]
    skipped: list[int]
    """The filters that this transaction passes unchecked, as indexes of `config.configured_filters`."""


class RcptStep(_Value, frozen=True):
    """Checks a recipient."""

    session: int
    address: str
    options: list[str]
    skipped: list[int] = []


class DataStep(_Value, frozen=True):
    """Checks the message whose parts were sent before."""

    session: int
    recipients: list[str]
    skipped: list[int] = []
    trace_field: bytes = b""
    """The `Authentication-Results:` field of the sender checks. Filters see it at the top of the message."""
    sender_checks: SenderResults | None = None


class ProbeStep(_Value, frozen=True):
    """Tries the filters that mail must pass, without any mail. The result has an event for each that fails."""

    session: int


class EndSession(_Value, frozen=True):
    """Ends a session."""

    session: int


class Started(_Value, frozen=True):
    """The filter process takes steps from now on. The fields are the result of a trial."""

    problems: list[str] = []
    warnings: list[str] = []


class AtWork(_Value, frozen=True):
    """The filter with this index is at work for a session. Its time limit begins now."""

    session: int
    index: int


class FilterEvent(msgspec.Struct, array_like=True, frozen=True):
    """One filter's verdict, for the log and the metrics."""

    index: int
    step: str
    verdict: str
    """`pass`, `change`, `defer`, `refuse`, `discard`, `quarantine` or `fail`."""
    text: str = ""


class MailChange(msgspec.Struct, array_like=True, frozen=True):
    """The message after all filters. Its content is the parts sent before, and the last `kept_bytes` of the old one."""

    sender: str
    recipients: list[str]
    kept_bytes: int
    is_ascii: bool
    trace_fields: bytes
    """The fields that go above our `Received:` line."""
    added_options: dict[str, list[str]] = {}


class StepResult(_Value, frozen=True):
    """The combined verdict of all filters."""

    session: int
    refusal: str = ""
    events: list[FilterEvent] = []
    is_discarded: bool = False
    held: str = ""
    """The reason for a quarantine, as the queue shows it."""
    change: MailChange | None = None
    is_listed: bool = False


class LogLine(_Value, frozen=True):
    """A log record. The parent writes it, in its own format."""

    logger: str
    level: int
    text: str


FilterStep = MailStep | RcptStep | DataStep
FromParent = FilterSetup | FilterStep | ProbeStep | EndSession

decode_from_parent: Final = msgspec.msgpack.Decoder(FromParent).decode
decode_from_child: Final = msgspec.msgpack.Decoder(Started | AtWork | StepResult | LogLine).decode


def value_frame(value: _Value) -> bytes:
    """Return the frame that carries one of the structs above."""
    return frame(VALUE, msgspec.msgpack.encode(value))


def part_frames(session: int, blocks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the frames that carry some content. Each is built only when it is needed."""
    number = SESSION.pack(session)
    for block in blocks:
        view = memoryview(block)
        for start in range(0, len(view), PART_BYTES):
            part = view[start : start + PART_BYTES]
            yield b"".join((HEAD.pack(1 + SESSION.size + len(part), PART), number, part))
