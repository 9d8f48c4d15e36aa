"""Writes the log to stderr as text or JSON, one event per line.

A background thread does the writing, so that a stalled reader of stderr never delays a heartbeat. Lines beyond a
backlog of `WAITING_BYTES_MAX` are dropped, and their number is logged once the reader resumes.

Both formats escape every character that is not printable, wherever it stands: an exception may quote a stranger's mail.
"""

import json
import logging
import os
import select
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, lru_cache
from typing import Final

import msgspec

from smtpraft.client.output import escape_lines
from smtpraft.runtime.bell import Bell
from smtpraft.spool import messagelog
from smtpraft.spool.messagelog import MessageEvent, PlainEvent

log = logging.getLogger("smtpraft.cli.logs")

_LEVELS: Final = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}
STDERR: Final = 2
WAITING_BYTES_MAX: Final = 8 * 1024 * 1024
GATHER_S: Final = 0.05  # lines are batched this long, except errors and the first warning of a burst
BUSY_GATHER_S: Final = 0.2  # after a batch of `BUSY_LINES`: each batch takes the GIL from the event loop
BUSY_LINES: Final = 16
BATCH_BYTES: Final = WAITING_BYTES_MAX // 8  # a batch of this size waits no longer, so that waiting drops no line
DRAIN_S: Final = 2.0
EVENT_BYTES: Final = 600  # the estimated size of a message event that is not formatted yet
_QUIET: Final = ("asyncio", "aiohttp", "mail.log")  # libraries, which log only warnings and errors


def configure(level: str, style: str, node_and_term: Callable[[], NodeAndTerm] | None = None) -> None:
    """Send every record to stderr in `style`, `text` or `json`. May be called again."""
    formatter = JsonFormatter() if style == "json" else TextFormatter()
    if node_and_term is not None:
        formatter.node_and_term = node_and_term
    root = logging.getLogger()
    ours = [known for known in root.handlers if isinstance(known, BackgroundHandler)]
    handler = ours[0] if ours else BackgroundHandler(STDERR)
    handler.setFormatter(formatter)
    root.handlers[:] = [handler]
    messagelog.set_sink(handler.take_event)
    set_level(level)
    logging.captureWarnings(True)
    # Our lines show neither source location nor process, so skip collecting them for each record.
    logging._srcfile = None
    logging.logProcesses = logging.logMultiprocessing = False


def share_stderr() -> None:
    """Declare that other processes log to the same stderr. Writes are then split so that lines do not interleave."""
    for handler in logging.getLogger().handlers:
        if isinstance(handler, BackgroundHandler):
            handler.shared = True


def set_level(level: str) -> None:
    """Set the log level. Libraries never log below WARNING."""
    logging.getLogger().setLevel(_LEVELS[level])
    for name in _QUIET:
        logging.getLogger(name).setLevel(max(_LEVELS[level], logging.WARNING))


def level_now() -> str:
    """Return the name of the current log level."""
    now = logging.getLogger().level
    return next(name for name, number in _LEVELS.items() if number == now)


class _ThreadName(threading.local):
    def __init__(self) -> None:
        self.name = threading.current_thread().name


_THREAD: Final = _ThreadName()


class BackgroundHandler(logging.Handler):
    """A log handler that writes to `fd` from a background thread.

    Records are formatted immediately; queued message events are formatted by the thread. `close` waits up to `DRAIN_S`
    for the backlog to be written.

    While lines keep coming, the thread wakes by its own timer. Only the first line after an empty batch has to wake it.
    """

    formatter: _Formatter
    """Set it before the first event."""

    def __init__(self, fd: int) -> None:
        super().__init__()
        self._fd = fd
        self._guard = threading.Lock()
        self._is_idle = False  # the thread waits for `_some`
        self._some = Bell()
        self._waiting: list[str | _Event] = []
        self._waiting_bytes = 0
        self._dropped = 0
        self._urgent = Bell()
        self._urgent_at = 0.0
        self._closing = False
        self.shared = False
        """True if other processes also write to `fd`, so that each write must be atomic and end with a line."""
        self._thread = threading.Thread(target=self._run, name="log", daemon=True)
        self._thread.start()

    def emit(self, record: logging.LogRecord) -> None:
        """Format the record and queue its line."""
        try:
            line = self.format(record)
        except Exception:
            self.handleError(record)
            return
        self._put(line, len(line))
        if record.levelno >= logging.ERROR or (
            record.levelno == logging.WARNING and record.created >= self._urgent_at + GATHER_S
        ):
            self._urgent_at = record.created
            self._urgent.ring()

    def take_event(self, area: str, event: MessageEvent | PlainEvent) -> None:
        """Queue an INFO message event. The background thread formats it."""
        self._put((time.time(), area, event, self.formatter.node_and_term(), _THREAD.name), EVENT_BYTES)

    def _put(self, what: str | _Event, size: int) -> None:
        with self._guard:
            if self._waiting_bytes > WAITING_BYTES_MAX:
                self._dropped += 1
                return
            self._waiting.append(what)
            self._waiting_bytes += size
            if self._waiting_bytes >= BATCH_BYTES:
                self._urgent.ring()
            if self._is_idle:
                self._is_idle = False
                self._some.ring()

    def close(self) -> None:
        """Write the backlog and stop the thread. Later lines are lost."""
        with self._guard:
            self._closing = True
        self._some.ring()
        self._urgent.ring()
        self._thread.join(DRAIN_S)
        super().close()

    def _run(self) -> None:
        gather_s = GATHER_S
        while True:
            if not self._closing:
                self._urgent.wait(gather_s)
            with self._guard:
                ends = self._closing
                waiting, self._waiting, self._waiting_bytes = self._waiting, [], 0
                dropped, self._dropped = self._dropped, 0
                self._is_idle = not waiting
            gather_s = BUSY_GATHER_S if len(waiting) >= BUSY_LINES else GATHER_S
            if dropped:
                waiting.append(self.format(_loss(dropped)))
            if waiting:
                self._write(self._text(waiting).encode("utf-8", "backslashreplace"))
            elif ends:
                return
            else:
                self._some.wait()

    def _text(self, waiting: list[str | _Event]) -> str:
        lines = []
        for what in waiting:
            if isinstance(what, str):
                lines.append(what)
                continue
            try:
                lines.append(self.formatter.event_line(*what))
            except Exception as error:
                lines.append(f"{_stamp(what[0])} ERROR {_area(log.name)} an event could not be written error={error!r}")
        return "\n".join(lines) + "\n"

    def _write(self, data: bytes) -> None:
        view = memoryview(data)
        at = 0
        try:
            while at < len(data):
                at += os.write(self._fd, view[at : _lines_end(data, at)] if self.shared else view[at:])
        except OSError:
            pass  # there is nowhere left to report this


def _lines_end(data: bytes, at: int) -> int:
    """Return the end of the write that starts at `at`: whole lines up to PIPE_BUF, or a single longer line."""
    if len(data) - at <= select.PIPE_BUF:
        return len(data)
    return data.rfind(b"\n", at, at + select.PIPE_BUF) + 1 or data.find(b"\n", at) + 1


def _loss(count: int) -> logging.LogRecord:
    text = "log lines were dropped: nobody read them in time count=%d"
    return logging.LogRecord(log.name, logging.WARNING, __file__, 0, text, (count,), None)


_MILLISECONDS: Final = tuple(f".{ms:03d}Z" for ms in range(1000))


def _stamp(created: float) -> str:
    ms = int(created * 1000)
    return _second(ms // 1000) + _MILLISECONDS[ms % 1000]


@lru_cache(1)
def _second(second: int) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(second))


@cache
def _area(name: str) -> str:
    return name.removeprefix("smtpraft.")


@dataclass(frozen=True, slots=True)
class NodeAndTerm:
    """This node's id and Raft term, which each message event includes."""

    node: str = "-"
    term: int = 0


type _Event = tuple[float, str, MessageEvent | PlainEvent, NodeAndTerm, str]
"""(time in seconds since the epoch, logger name, event, node and term, thread name)."""


class _Formatter(logging.Formatter):
    node_and_term: Callable[[], NodeAndTerm] = NodeAndTerm

    def event_line(
        self, created: float, name: str, event: MessageEvent | PlainEvent, node_and_term: NodeAndTerm, thread: str
    ) -> str:
        """Return the log line for an INFO message event."""
        raise NotImplementedError


class TextFormatter(_Formatter):
    """`2026-11-23T04:50:38.123Z INFO cluster.node role=leader term=3`; further lines (a traceback) are indented."""

    def format(self, record: logging.LogRecord) -> str:
        text = f"{_stamp(record.created)} {record.levelname} {_area(record.name)} {record.getMessage()}"
        if type(record.msg) is MessageEvent:
            text += _node_text(record.msg, self.node_and_term())
        if record.exc_info:
            text = f"{text}\n{self.formatException(record.exc_info)}"
        return _indented(text)

    def event_line(
        self, created: float, name: str, event: MessageEvent | PlainEvent, node_and_term: NodeAndTerm, thread: str
    ) -> str:
        """Return the line that `format` would produce for a record of this event."""
        ending = _node_text(event, node_and_term) if type(event) is MessageEvent else ""
        return _indented(f"{_stamp(created)} INFO {_area(name)} {event}{ending}")


def _indented(text: str) -> str:
    return text if text.isprintable() else escape_lines(text).replace("\n", "\n    ")


def _node_text(event: MessageEvent, node_and_term: NodeAndTerm) -> str:
    return f" node={node_and_term.node} term={node_and_term.term} index={event.index}"


class JsonFormatter(_Formatter):
    """Formats one JSON object per line: time, level, area, message, thread, and any traceback."""

    def format(self, record: logging.LogRecord) -> str:
        facts: dict[str, object] = {
            "time": _stamp(record.created),
            "level": record.levelname,
            "area": _area(record.name),
            "message": record.getMessage(),
            "thread": record.threadName,
        }
        if type(record.msg) is MessageEvent:
            _add_event(facts, record.msg, self.node_and_term())
        if record.exc_info:
            facts["traceback"] = self.formatException(record.exc_info)
        return _json_line(facts)

    def event_line(
        self, created: float, name: str, event: MessageEvent | PlainEvent, node_and_term: NodeAndTerm, thread: str
    ) -> str:
        """Return the line that `format` would produce for a record of this event."""
        facts: dict[str, object] = {
            "time": _stamp(created),
            "level": "INFO",
            "area": _area(name),
            "message": str(event),
            "thread": thread,
        }
        if type(event) is MessageEvent:
            _add_event(facts, event, node_and_term)
        return _json_line(facts)


def _json_line(facts: dict[str, object]) -> str:
    try:
        line = msgspec.json.encode(facts).decode()
    except UnicodeEncodeError:  # a lone surrogate, which stands for a byte that was not UTF-8
        line = json.dumps(facts, ensure_ascii=False, separators=(",", ":"))
    return escape_lines(line, json.dumps)  # JSON itself escapes only the characters below the space


def _add_event(facts: dict[str, object], event: MessageEvent, node_and_term: NodeAndTerm) -> None:
    event.add_facts(facts)
    facts["node"], facts["term"], facts["index"] = node_and_term.node, node_and_term.term, event.index
