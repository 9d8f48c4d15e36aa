"""Starts and supervises the filter process for one list of filters, and sends it the steps of the sessions.

The process enforces `smtp.filter_timeout_s` itself. If a step has no result `GRACE_S` after that, a filter is blocking
the process's event loop: the process is killed, and the next step starts another.

While `FilterProcess.watch` runs, the filters that mail must pass are probed, and the statistics name those that fail.

Content crosses the link a part or two per pass of the event loop, so a large message does not stall the node.

Instances, restarts and memory:

- The node, or each worker, has its own process, with its own instance of each handler. The systemd unit hides `/home`.
- A reload is refused if a handler does not load. A new process starts while the old one finishes its sessions, so two
  instances of a handler can run at once.
- A change of the document starts a new process only if it changes `milters`, `handlers` or `sender_domain_check`,
  adds the first block list, or removes the last.
- Until the node replies, a message counts towards `smtp.max_inflight_bytes`. So does anything that filters add to it.
  The filter process holds its own copy of the message, and a second copy if a filter changes it.
"""

import asyncio
import contextlib
import itertools
import logging
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from smtpraft.config import ConfigError, FilterKind, SmtpSettings, configured_filters
from smtpraft.errors import SmtpRaftError
from smtpraft.policy.filters.frames import (
    PART,
    PART_BYTES,
    SESSION,
    AtWork,
    EndSession,
    FilterEvent,
    FilterSetup,
    FilterStep,
    LogLine,
    ProbeStep,
    Started,
    StepResult,
    decode_from_child,
    part_frames,
    value_frame,
)
from smtpraft.policy.filters.interface import ClientFacts
from smtpraft.runtime.child import Child
from smtpraft.runtime.environment import command_of
from smtpraft.runtime.link import Link, OpenCalls
from smtpraft.runtime.tasks import Tasks
from smtpraft.smtp.external.health import FilterHealth
from smtpraft.smtp.statistics import SmtpStatistics

log = logging.getLogger(__name__)

GRACE_S: Final = 1.0
START_S: Final = 60.0  # for the process to start, and to import and create the handlers
START_INTERVAL_S_MIN: Final = 0.5
END_S: Final = 1.0  # a process that has not exited this long after its link closed is killed
PROBE_INTERVAL_S: Final = 5.0  # each probe is a connection, which a milter may log
PROBE_INTERVAL_S_MIN: Final = 1.0  # after a failure


class ProcessLost(SmtpRaftError):
    """The process ended before a step had its result. `index` is the filter that was at work on it, if known."""

    def __init__(self, reason: str, index: int | None = None) -> None:
        super().__init__(reason)
        self.index = index


class _Request:
    """The progress of a step that waits for its result."""

    def __init__(self, now: float) -> None:
        self.active_at = now
        self.is_overdue = False
        self.index: int | None = None
        self.parts: list[bytes] = []


class FilterLink(Link):
    """The link to one run of the filter process. A step's call has the number of its session."""

    calls: OpenCalls[StepResult]

    def __init__(self, loop: asyncio.AbstractEventLoop, timeout_s: float) -> None:
        super().__init__(loop)
        self.ready: asyncio.Future[bool] = loop.create_future()
        """Its result is False if the process ended before it was ready."""
        self.started = Started()
        """What the process reported when it was ready."""
        self.ended = asyncio.Event()
        self.is_blocked = self.is_set_up = False
        self.sessions: set[int] = set()
        self._timeout_s = timeout_s
        self._requests: dict[int, _Request] = {}
        self._uploads: deque[tuple[int, Iterator[bytes]]] = deque()
        self._watch: asyncio.TimerHandle | None = None

    async def ask(self, step: FilterStep | ProbeStep, content: Sequence[bytes] = ()) -> tuple[StepResult, list[bytes]]:
        """Run a step. Return its result, and the new beginning of the content. If cancelled, end the session.

        Raises:
            ProcessLost: the process has ended.
        """
        if self.lost:
            raise ProcessLost("the filter process has ended")
        frames = itertools.chain(part_frames(step.session, content), [value_frame(step)])
        request = self._requests[step.session] = _Request(self._loop.time())
        if sum(map(len, content)) <= PART_BYTES:
            self.send(*frames)
        else:
            self._uploads.append((step.session, frames))
            self.send()
        if self._watch is None:
            self._watch = self._loop.call_later(GRACE_S / 2, self._check_times)
        try:
            result = await self.calls.wait(step.session)
        finally:
            del self._requests[step.session]
        if result is None:
            reason = "a filter blocked the filter process" if self.is_blocked else "the filter process ended"
            raise ProcessLost(reason, request.index)
        return result, request.parts

    def end_session(self, session: int) -> None:
        """End a session, and cancel its step."""
        self.sessions.discard(session)
        if self._uploads:
            self._uploads = deque(upload for upload in self._uploads if upload[0] != session)
        self.send(value_frame(EndSession(session)))

    def more_to_send(self) -> bytes:
        while self._uploads:
            session, frames = self._uploads.popleft()
            request = self._requests.get(session)
            if request is not None and (frame := next(frames, b"")):
                request.active_at, request.is_overdue = self._loop.time(), False
                self._uploads.append((session, frames))
                return frame
        return b""

    def take_frame(self, kind: int, body: memoryview) -> None:
        if kind == PART:
            if request := self._requests.get(SESSION.unpack_from(body)[0]):
                request.parts.append(bytes(body[SESSION.size :]))
                request.active_at, request.is_overdue = self._loop.time(), False
            if len(body) > PART_BYTES:  # uvloop would go on reading for several megabytes
                self.set_reading(False)
                self._loop.call_soon(self.set_reading, True)
            return
        match decode_from_child(body):
            case StepResult() as result:
                self.calls.answer(result.session, result)
            case AtWork(session, index):
                if request := self._requests.get(session):
                    request.index, request.active_at, request.is_overdue = index, self._loop.time(), False
            case LogLine(logger, level, text):
                logging.getLogger(logger).log(level, "%s", text)
            case Started() as started:
                self.started = started
                self.ready.set_result(True)

    def link_lost(self) -> None:
        self._uploads.clear()
        if self._watch is not None:
            self._watch.cancel()
        if not self.ready.done():
            self.ready.set_result(False)
        self.ended.set()

    def _check_times(self) -> None:
        """Drop the link if a step is overdue at two checks in a row. One check could be due to a pause of our own."""
        self._watch = None
        now = self._loop.time()
        for session, request in self._requests.items():
            if request.is_overdue and session in self.calls:
                self.is_blocked = True
                self.abort()
                return
            request.is_overdue = now - request.active_at > self._timeout_s + GRACE_S / 4
        if self._requests:
            self._watch = self._loop.call_later(GRACE_S / 2, self._check_times)


class FilterProcess:
    """The filter process of one server and one list of filters. It is started again whenever it is needed."""

    def __init__(
        self, settings: SmtpSettings, nameservers: Sequence[str], statistics: SmtpStatistics, *, is_trial: bool = False
    ) -> None:
        self._settings = _for_filters(settings)
        self._is_trial = is_trial
        self._nameservers = list(nameservers)
        self._statistics = statistics
        self._link: FilterLink | None = None
        self._tasks = Tasks(log, vital=False)  # the next step starts another process
        self._started_at: float | None = None
        self._session_numbers = itertools.count(1)
        self._is_retired = False
        self._entries = [entry for _, entry in configured_filters(settings)]
        self.on_statistics: Callable[[], None] = lambda: None
        """Called when the statistics may have changed without a client."""
        self._health = FilterHealth()
        self._has_failed = asyncio.Event()
        self._watching: asyncio.Task[None] | None = None

    @property
    def is_running(self) -> bool:
        """True if there is a process, or one is being started."""
        return bool(self._tasks.running)

    def start(self) -> FilterLink:
        """Start the process unless it runs. Return its link, which takes steps once it is `ready`."""
        last = self._link
        if last is not None and not last.lost:
            return last
        loop = asyncio.get_running_loop()
        self._link = link = FilterLink(loop, self._settings.filter_timeout_s)
        # If creating a filter has ended the last process, create it within a step, where it can be named and skipped.
        self._tasks.start(self._run(link, is_eager=last is None or last.ready.result()), "filter-process")
        return link

    def update(self, settings: SmtpSettings) -> None:
        """Give new sessions these settings, which must have the same `configured_filters` and `filter_timeout_s`."""
        before, self._settings = self._settings, _for_filters(settings)
        if self._settings != before and self._link is not None and self._link.is_set_up and not self._link.lost:
            self._set_up(self._link, is_eager=False)

    def watch(self) -> None:
        """Start the process, and probe its filters until it is retired."""
        self.start()
        if self._watching is None and not all(entry.is_optional for entry in self._entries):
            self._watching = self._tasks.start(self._keep_probing(), "filter-probes")

    def record(self, event: FilterEvent, client: ClientFacts) -> None:
        """Take a filter's verdict as a sign of its health."""
        entry = self._entries[event.index]
        if event.verdict == "fail" and not entry.is_optional:
            self._health.record_failure(entry.use, client, event.text, time.monotonic())
            self._publish_health()
            self._has_failed.set()
        elif event.step == "message" and self._health.record_verdict(entry.use):
            self._publish_health()

    def open_session(self) -> tuple[FilterLink, int]:
        """Return the link for a new session, and the session's number. Call `close_session` at its end."""
        link, session = self.start(), next(self._session_numbers)
        link.sessions.add(session)
        return link, session

    def close_session(self, link: FilterLink, session: int) -> None:
        """End a session."""
        link.end_session(session)
        self._stop_if_unused()

    def retire(self) -> None:
        """Let the process end with its last session."""
        self._is_retired = True
        if self._watching is not None:
            self._watching.cancel()
            self._watching = None  # its traceback refers to this object, and the cycle would keep the settings
        self._stop_if_unused()

    async def close(self) -> None:
        """End the process, and wait for it. All sessions must have been closed."""
        self.retire()
        await asyncio.gather(*self._tasks.running, return_exceptions=True)

    def _set_up(self, link: FilterLink, *, is_eager: bool) -> None:
        level = min(logging.getLogger().level, logging.INFO)
        link.send(value_frame(FilterSetup(self._settings, self._nameservers, level, is_eager, self._is_trial)))
        link.is_set_up = True

    async def _keep_probing(self) -> None:
        while True:
            self._has_failed.clear()
            failures = await self._probe()
            if failures.keys() - self._health.probed.keys():
                failures = await self._probe()  # one message that blocks or ends the process fails a probe too
            self._health.record_probe(failures)
            self._statistics.filters_tried = 1
            self._publish_health()
            await asyncio.sleep(PROBE_INTERVAL_S_MIN)
            if not failures or self._link is None or self._link.lost:  # each start of a process costs CPU
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(PROBE_INTERVAL_S - PROBE_INTERVAL_S_MIN):
                        await self._has_failed.wait()

    async def _probe(self) -> dict[str, str]:
        """Return the reason for each filter that mail must pass and that does not work."""
        link, session = self.open_session()
        try:
            await asyncio.shield(link.ready)
            result, _ = await link.ask(ProbeStep(session))
        except ProcessLost as lost:
            blamed = self._entries if lost.index is None else [self._entries[lost.index]]
            return {entry.use: str(lost) for entry in blamed if not entry.is_optional}
        finally:
            self.close_session(link, session)
        return {self._entries[event.index].use: event.text for event in result.events}

    def _publish_health(self) -> None:
        if not self._is_retired:
            self._statistics.broken_filters = Counter(self._health.broken(time.monotonic()).items())
            self.on_statistics()

    def _stop_if_unused(self) -> None:
        link = self._link
        if self._is_retired and link is not None and not link.sessions:
            self._link = None
            link.ended.set()

    async def _run(self, link: FilterLink, *, is_eager: bool) -> None:
        """Run one process, from its start to its exit."""
        loop = asyncio.get_running_loop()
        process = None
        try:
            if self._started_at is not None:
                await asyncio.sleep(self._started_at + START_INTERVAL_S_MIN - loop.time())
            self._started_at = loop.time()
            if link.ended.is_set():
                return
            process = Child(
                [*command_of("smtpraft.policy.filters.child", "-u"), type(loop).__module__.partition(".")[0]]
            )
            await process.connect(link)
            self._statistics.filter_processes += 1
            self.on_statistics()
            self._set_up(link, is_eager=is_eager)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(START_S):
                    await link.ended.wait()
            link.is_blocked |= not (link.ready.done() or link.ended.is_set())
            if not link.is_blocked:
                await link.ended.wait()
        except OSError as error:
            log.error("filter process cannot be started error=%r", error)
        finally:
            is_unexpected = link.lost or link.is_blocked
            link.abort()
            link.connection_lost(None)
            if process is not None:
                status = await process.end(0.0 if link.is_blocked else END_S)
                if link.is_blocked:
                    log.error("filter process killed pid=%d reason='a filter blocked its event loop'", process.pid)
                elif is_unexpected:
                    log.error("filter process ended pid=%d status=%d", process.pid, status)


def _for_filters(smtp: SmtpSettings) -> SmtpSettings:
    """Return the settings that the filter process gets."""
    names = ("hostname", "local_domains", "max_message_bytes", "filter_timeout_s")
    return SmtpSettings(**{name: getattr(smtp, name) for name in (*names, *(kind.value for kind in FilterKind))})


async def try_filters(settings: SmtpSettings, nameservers: Sequence[str]) -> list[str]:
    """Load the filters of `settings` in a filter process that gets no mail, and return the warnings.

    Raises:
        ConfigError: a handler cannot be loaded, or the process does not start.
    """
    process = FilterProcess(settings, nameservers, SmtpStatistics(), is_trial=True)
    link = process.start()
    try:
        is_ready = await asyncio.shield(link.ready)
    finally:
        await process.close()
    if not is_ready:
        what = f"was not ready within {START_S:g} s" if link.is_blocked else "ended at its start"
        raise ConfigError(f"a new filter process {what}; see the node's log, and try `smtpraft config check`")
    if link.started.problems:
        raise ConfigError(*link.started.problems)
    return link.started.warnings
