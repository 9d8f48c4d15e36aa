"""The journal: the commands that changed a message, as the state machine hands them to this node's history.

It is not part of the replicated state, and never affects it. A record holds the command's header as it is in the log,
so making one decodes and encodes nothing. `queue.py` and `_fastapply.pyx` make the same records.

An outcome names its message by number, and the envelope is in the earlier record of the acceptance. That record can
expire, or be lost in a crash, while the message waits. So a *late* outcome comes with an `EnvelopeCopy`: its message is
older than `LATE_MS`, or was queued before this node opened its database.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate
from operator import add, attrgetter
from typing import Final, NamedTuple

import msgspec

EXPIRED: Final = b"x"
"""The `effects` of a DELETE that stands for EXPIRE_QUARANTINE."""
REPORTING: Final = b"r"
"""The `effects` of an ACCEPT whose header has reports. So the feed need not decode every ACCEPT."""
REPEATED: Final = "repeated"
UNREPORTED: Final = "unreported"
"""Recipients have failed, their sender is not told, and they are not kept."""
REQUEUED: Final = "requeued"
"""A release has queued the message anew. Its deletion follows."""
REMARKS: Final = (REPEATED, UNREPORTED, REQUEUED)
"""The events that do not change the state of a message. Only they can follow its end."""
FATES: Final = 255
"""The `op` of the record that follows all others of a command that has decided a `Fate`, or has late outcomes."""
LATE_MS: Final = 60_000  # nearly all mail has left by then, and pays for no copy
COPIED_RECIPIENTS_MAX: Final = 50_000  # of one command; only the deletion of many large messages has more


class Fate(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """What became of a message that had failed (see `kept` and `ends`), that a client has sent a message again,
    or that an operator has deleted some of its recipients.
    """

    number: int
    what: str
    """`kept`, `done`, `deleted` or one of `REMARKS`."""
    reason: str = ""
    """For `deleted` and `UNREPORTED`: the text of an `End`. Empty if an operator has deleted recipients."""
    ordinals: tuple[int, ...] = ()
    """For `kept`: the recipients that are open again. For `UNREPORTED`: those that have failed.

    For `deleted`: the deleted recipients, if the message stays for others.
    """


class EnvelopeCopy(msgspec.Struct, array_like=True, gc=False):
    """What the queue had of a message's envelope when one command gave it a result, kept it or deleted it."""

    number: int
    sender: str
    user: str
    envelope_id: str
    recipients: dict[int, str] = {}
    """The addresses that the command concerned, by ordinal."""
    deleted: tuple[int, ...] = ()
    """For the deletion of the whole message: the ordinals of the recipients that still waited."""
    hidden: tuple[int, ...] | None = None
    """The ordinals of the message's hidden copies. None if they are unknown, as in what release 0.6.0 has written."""


def encode_copies(copies: Iterable[EnvelopeCopy]) -> bytes:
    """Return `JournalRecord.copies`, without the copies beyond `COPIED_RECIPIENTS_MAX`."""
    copies = list(copies)
    totals = accumulate(len(copy.recipients) for copy in copies)
    within = [copy for copy, total in zip(copies, totals, strict=True) if total <= COPIED_RECIPIENTS_MAX]
    return msgspec.msgpack.encode(within) if within else b""


class JournalRecord(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One applied command, or a notification that one queued.

    op                                 header
    ACCEPT                             the command's; for a notification, one that is made for it
    OUTCOMES                           the command's, without the results that are void because of a deletion
    HOLD_POISON                        the command's
    HOLD, RELEASE, DELETE, FLUSH       an `OperatorHeader` with the messages that changed
    FATES                              a list of `Fate`, which may be empty
    """

    op: int
    number: int
    """`log index << 12 | ordinal`: for ACCEPT, the message's number. It rises from record to record."""
    at_ms: int
    node: str
    """The node that proposed the command."""
    header: bytes
    size_bytes: int = 0
    """For ACCEPT: the size of the message."""
    effects: bytes = b""
    """For OUTCOMES: the `EFFECT_` bits of each outcome; 0 if it was ignored. For DELETE: maybe `EXPIRED`.
    For ACCEPT: maybe `REPORTING`."""
    cause: int = 0
    """For a notification: the number of the message that it is about."""
    copies: bytes = b""
    """For FATES: a list of `EnvelopeCopy`, or nothing."""


def content_sizes(records: Sequence[JournalRecord]) -> Iterator[int]:
    """Return the size in bytes of each record's header and copies."""
    headers, copies = map(attrgetter("header"), records), map(attrgetter("copies"), records)
    return map(add, map(len, headers), map(len, copies), strict=True)


class JournalBatch(NamedTuple):
    """The records of the log entries from `first_index` to `last_index`, which may be none."""

    first_index: int
    last_index: int
    first_ms: int
    last_ms: int
    records: list[JournalRecord]
