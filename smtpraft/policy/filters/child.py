"""The filter process. Its arguments are the name of an event loop, and the descriptor of its channel.

It ends when the channel closes, or when one of its own tasks fails.
"""

import asyncio
import contextlib
import importlib
import logging
import select
import socket
import sys
import threading
from functools import partial
from typing import Final

from smtpraft.policy.filters.catalog import ConfiguredFilter, catalog_of
from smtpraft.policy.filters.chain import SessionFilters
from smtpraft.policy.filters.frames import (
    PART,
    SESSION,
    AtWork,
    DataStep,
    EndSession,
    FilterSetup,
    FilterStep,
    FromParent,
    LogLine,
    MailStep,
    ProbeStep,
    RcptStep,
    Started,
    StepResult,
    decode_from_parent,
    part_frames,
    value_frame,
)
from smtpraft.policy.filters.interface import FilterFailed
from smtpraft.policy.filters.probe import probe_for_reload, probe_required
from smtpraft.runtime.child import run_as_child, supervised
from smtpraft.runtime.frames import FrameReader
from smtpraft.runtime.tasks import Tasks

log = logging.getLogger("smtpraft.filters.child")

LOG_CHARS_MAX: Final = 16 * 1024


class _Parent(logging.Handler):
    """Sends frames and log records to the parent.

    A write is complete when it returns, so the parent has it even if the next hook blocks or ends the process. The
    parent always reads, so the wait is short.
    """

    def __init__(self, link: socket.socket) -> None:
        super().__init__()
        self._link = link
        self._writing = threading.Lock()  # a handler's threads may log
        self._writable = select.poll()
        self._writable.register(link, select.POLLOUT)

    def send(self, frame: bytes) -> None:
        rest = memoryview(frame)
        with self._writing, contextlib.suppress(ConnectionError):  # the reader notices that the parent has gone
            while rest:
                try:
                    rest = rest[self._link.send(rest) :]
                except BlockingIOError:
                    self._writable.poll()

    def emit(self, record: logging.LogRecord) -> None:
        try:
            self.send(value_frame(LogLine(record.name, record.levelno, _sendable(self.format(record)))))
        except Exception:
            self.handleError(record)


def _sendable(text: str) -> str:
    return text[:LOG_CHARS_MAX].encode(errors="replace").decode()


class _Open:
    """A session, the parts of its message so far, and its current step."""

    def __init__(self, filters: SessionFilters) -> None:
        self.filters = filters
        self.parts: list[bytes] = []
        self.task: asyncio.Task[None] | None = None


class _Service:
    """Reads the parent's frames, and runs each step in a task."""

    def __init__(self, link: socket.socket) -> None:
        self._link = link
        self._parent = _Parent(link)
        self._reader = FrameReader()
        self._tasks = Tasks(log, vital=True)
        self._catalog: list[ConfiguredFilter] = []
        self._sessions: dict[int, _Open] = {}
        self._ended = asyncio.Event()

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        logging.getLogger().addHandler(self._parent)
        logging.captureWarnings(True)
        loop.add_reader(self._link, self._read)
        try:
            await self._ended.wait()
        finally:
            loop.remove_reader(self._link)
            for number in list(self._sessions):
                self._end_session(number)

    def _read(self) -> None:
        try:
            count = self._link.recv_into(self._reader.room())
        except BlockingIOError:
            return
        except ConnectionError:
            count = 0
        if not count:
            self._ended.set()
        try:
            for kind, body in self._reader.frames(count):
                if kind != PART:
                    self._take(decode_from_parent(body))
                elif session := self._sessions.get(SESSION.unpack_from(body)[0]):
                    session.parts.append(bytes(body[SESSION.size :]))
        except Exception:
            log.exception("filter process ended by a bug; please report it")
            self._ended.set()

    def _take(self, value: FromParent) -> None:
        if isinstance(value, FilterSetup):
            self._set_up(value)
        elif isinstance(value, ProbeStep):
            self._tasks.start(self._probe(value.session), "filter-probe")
        elif isinstance(value, EndSession):
            self._end_session(value.session)
        else:
            if isinstance(value, MailStep) and value.session not in self._sessions:
                running = partial(self._running, value.session)
                filters = SessionFilters(self._catalog, self._settings, value.client, running)
                self._sessions[value.session] = _Open(filters)
            session = self._sessions[value.session]
            session.task = self._tasks.start(self._step(session, value), "filter-step")

    def _set_up(self, setup: FilterSetup) -> None:
        logging.getLogger().setLevel(setup.log_level)
        self._settings = setup.settings
        if self._catalog:
            for configured in self._catalog:
                configured.update(setup.settings)
            return
        self._catalog = catalog_of(setup.settings, setup.nameservers)
        if setup.is_trial:
            self._tasks.start(self._try_filters(), "filter-trial")
            return
        for configured in self._catalog if setup.is_eager else ():
            try:
                configured.instance()
            except FilterFailed as error:
                log.error("filter cannot be used filter=%r reason=%r", configured.entry.use, str(error))
            except Exception, SystemExit:
                log.exception("filter cannot be used filter=%r", configured.entry.use)
        self._parent.send(value_frame(Started()))

    async def _try_filters(self) -> None:
        problems, warnings = (list(map(_sendable, texts)) for texts in await probe_for_reload(self._catalog))
        self._parent.send(value_frame(Started(problems, warnings)))

    async def _probe(self, session: int) -> None:
        events = await probe_required(self._catalog, self._settings.filter_timeout_s, partial(self._running, session))
        self._parent.send(value_frame(StepResult(session, events=events)))

    def _running(self, session: int, index: int) -> None:
        self._parent.send(value_frame(AtWork(session, index)))

    async def _step(self, session: _Open, step: FilterStep) -> None:
        try:
            match step:
                case MailStep():
                    result = await session.filters.mail(step)
                case RcptStep():
                    result = await session.filters.rcpt(step)
                case DataStep():
                    result = await self._message(session, step)
            self._parent.send(value_frame(result))
        finally:
            session.task = None

    async def _message(self, session: _Open, step: DataStep) -> StepResult:
        """Check a message, and send its new beginning."""
        content, session.parts = b"".join(session.parts), []
        result, head = await session.filters.message(step, content)
        for frame in part_frames(step.session, [head]):
            self._parent.send(frame)
        return result

    def _end_session(self, number: int) -> None:
        session = self._sessions.pop(number, None)
        if session is None:
            return
        if session.task is None:
            session.filters.close()
        else:
            session.task.add_done_callback(lambda _: session.filters.close())
            session.task.cancel()


def serve(channel: socket.socket, loop_name: str) -> None:
    """Run the steps that the parent sends on `channel`."""
    channel.setblocking(False)
    factory = importlib.import_module("uvloop").new_event_loop if loop_name == "uvloop" else None
    with asyncio.Runner(loop_factory=factory) as runner:
        runner.run(supervised(lambda: _Service(channel).run()))


if __name__ == "__main__":
    sys.exit(run_as_child(lambda channel: serve(channel, sys.argv[1]), sys.argv[1:]))
