"""Message events: one log line for each step in a message's life, named like KumoMTA's log record types.

    Reception         a majority has stored the message, and the client was sent its 250
    Delivery, TransientFailure, Bounce, Expiration, DeadLetter   see `delivery.records`

Each line has the queue id, its log index, this node and its term; in JSON these are separate fields. Untrusted text is
quoted, and no line contains a body. Callers check the logger's level before they build an event.

Every message causes at least two events. So a process that writes its own log passes them directly to the handler
(`set_sink`). Otherwise they are ordinary log records.
"""

import logging
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from typing import Final

import msgspec

from smtpraft.spool.types import ORDINAL_BITS, number_of

_UNTRUSTED: Final = frozenset(
    {"sender", "recipient", "content", "command", "helo", "security", "user", "message_id", "rules"}
)
_PLAIN: Final = frozenset({int, float, str})


class Shape:
    """A type of event: its name and the names of its fields. The first field is `id`."""

    def __init__(self, kind: str, keys: Sequence[str]) -> None:
        assert keys[0] == "id"
        self.kind = kind
        self.keys = tuple(keys)
        self.template = " ".join([kind, *(f"{key}=%{'r' if key in _UNTRUSTED else 's'}" for key in keys)])


class MessageEvent(msgspec.Struct, gc=False, eq=False):
    """One message event. It can be passed to a logger: `log.info(MessageEvent(RECEPTION, (…)))`."""

    shape: Shape
    values: tuple[object, ...]

    def __str__(self) -> str:
        return self.shape.template % self.values

    @property
    def index(self) -> int:
        """The index of the log entry that queued the message; 0 if the id is not a valid message id."""
        try:
            return number_of(str(self.values[0])) >> ORDINAL_BITS
        except ValueError:
            return 0

    def add_facts(self, facts: dict[str, object]) -> None:
        """Add the event's fields to `facts` by name, and its kind as `type`."""
        values = self.values
        if not _PLAIN.issuperset(map(type, values)):
            values = tuple(value if isinstance(value, int | float | str) else str(value) for value in values)
        facts["type"] = self.shape.kind
        facts.update(zip(self.shape.keys, values, strict=True))


class PlainEvent(msgspec.Struct, gc=False, eq=False):
    """A line that each message may cause before it has an id. It is written like any record, but costs less."""

    template: str
    values: tuple[str, ...]

    def __str__(self) -> str:
        return self.template % self.values


def with_verdicts(event: MessageEvent, sender_results: str, rules: Sequence[str]) -> MessageEvent:
    """Return `event` with a field for each `name=result` in `sender_results`, and with `rules` if there are any."""
    shape, results = _with_results(event.shape, sender_results, bool(rules))
    return MessageEvent(shape, event.values + results + ((", ".join(rules),) if rules else ()))


@lru_cache(256)  # the checks have few results, and most mail has the same
def _with_results(shape: Shape, sender_results: str, has_rules: bool) -> tuple[Shape, tuple[str, ...]]:
    results = dict(each.split("=") for each in sender_results.split())
    keys = (*shape.keys, *results, *(["rules"] if has_rules else []))
    return Shape(shape.kind, keys), tuple(results.values())


type Sink = Callable[[str, MessageEvent | PlainEvent], None]
"""Callback for an INFO event, with the logger's name. It must be quick and must not raise."""

_sink: Sink | None = None
_root: Final = logging.getLogger()


def set_sink(sink: Sink | None) -> None:
    """Pass events directly to `sink` while the root logger has only one handler. None restores ordinary records."""
    global _sink
    _sink = sink


def log_event(log: logging.Logger, event: MessageEvent | PlainEvent) -> None:
    """Log `event` at level INFO. The caller has checked `log.isEnabledFor`."""
    if _sink is None or len(_root.handlers) != 1:
        log.info(event)
    else:
        _sink(log.name, event)


def event_writer(log: logging.Logger) -> Callable[[MessageEvent], object] | None:
    """Return a callable that logs like `log_event`, for a burst of events; None if INFO is disabled for `log`."""
    if not log.isEnabledFor(logging.INFO):
        return None
    return log.info if _sink is None or len(_root.handlers) != 1 else partial(_sink, log.name)


_RECEPTION: Final = ("id", "trace", "client", "helo", "sender", "nrcpt", "size", "ms", "client_gone")
RECEPTION: Final = Shape("Reception", (*_RECEPTION, "message_id"))
USER_RECEPTION: Final = Shape("Reception", (*_RECEPTION, "user", "message_id"))
"""The Reception event for an authenticated client."""
_RESULT: Final = (
    "id",
    "sender",
    "recipient",
    "queue",
    "site",
    "size",
    "code",
    "enhanced_code",
    "content",
    "command",
    "peer_address",
    "num_attempts",
    "next_attempt_s",
    "security",
)
DELIVERY: Final = Shape("Delivery", _RESULT)
TRANSIENT_FAILURE: Final = Shape("TransientFailure", _RESULT)
BOUNCE: Final = Shape("Bounce", _RESULT)
EXPIRATION: Final = Shape("Expiration", _RESULT)
DEAD_LETTER: Final = Shape("DeadLetter", ("id", "recipients", "size"))
