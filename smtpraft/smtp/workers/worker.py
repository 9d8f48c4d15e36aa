"""An SMTP worker: a process that accepts, reads and answers SMTP, and has its node commit the messages.

The server, the sessions and their rules are those of a node without workers (`server`, `handler`); `submit`, `ready`
and `full` go through `NodeLine`. What a worker holds is never the only copy of anything that was promised: a `250` is
said when the node has said so, and of a message that was handed over when the line was lost nothing is said (RFC 5321
§4.2.5: a 4yz would promise that it is not delivered, and nobody knows). All others hear 421.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections import deque
from collections.abc import Callable
from typing import Any, Final

import msgspec

from smtpraft.config import SmtpSettings
from smtpraft.errors import OutcomeUnknown, Stopped
from smtpraft.smtp.host import AnySession
from smtpraft.smtp.server import SmtpServer
from smtpraft.smtp.signing import SignerOf, without_keys
from smtpraft.smtp.state import Client
from smtpraft.smtp.workers.connection_counts import ConnectionCounts
from smtpraft.smtp.workers.frames import (
    HEAD,
    MESSAGE,
    NUMBER,
    PART_BYTES,
    Begin,
    CommitOutcome,
    FrameError,
    FrameKind,
    Given,
    NodeState,
    decode_answers,
    decode_drain,
    decode_settings,
    decode_state,
    encode,
    error_of,
    frame,
    report_of,
)
from smtpraft.smtp.workers.link import WorkerLine
from smtpraft.smtp.workers.rpc import NodePeople
from smtpraft.spool.client import Submission, encode_message
from smtpraft.spool.types import MessageId

log = logging.getLogger("smtpraft.smtp.worker")

REPORT_S: Final = 0.25
GOODBYE_S: Final = 1.0  # for sessions to hear 421 when the node is gone


class NodeLine(WorkerLine):
    """The line to the node, as the sessions' handler sees it."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        state: NodeState,
        *,
        on_state: Callable[[NodeState], None],
        on_settings: Callable[[Given], None],
        on_drain: Callable[[float], None],
        on_lost: Callable[[], None],
    ) -> None:
        super().__init__(loop)
        self.state = state
        self._on_state = on_state
        self._on_settings = on_settings
        self._on_drain = on_drain
        self._on_lost = on_lost
        self.people = NodePeople(self, lambda: self.state)
        self._last_number = 0
        self._waiting: dict[int, Submission] = {}
        self._long: deque[bytes] = deque()

    def submit(self, mail: Submission) -> None:
        """`SubmitMail`, through the node."""
        if self.lost:
            mail.done(None, Stopped("the node is gone"))
            return
        try:
            command = encode_message(mail.envelope, mail.content)
        except Exception as error:
            mail.done(None, error)
            return
        self._last_number = number = self._last_number + 1
        self._waiting[number] = mail
        head = MESSAGE.pack(number, int(mail.deadline_s * 1000))
        if command is not None:
            self.send(HEAD.pack(1 + len(head) + len(command), FrameKind.SUBMIT) + head, command)
            if len(self._waiting) == 1:
                self.flush()  # nobody else's is likely to come in this turn
            return
        self._long.append(frame(FrameKind.LONG, head + encode(mail.envelope)))
        own = NUMBER.pack(number)
        for block in mail.content:
            view = memoryview(block)
            for at in range(0, len(view), PART_BYTES):
                self._long.append(frame(FrameKind.PART, b"".join((own, view[at : at + PART_BYTES]))))
        self._long.append(frame(FrameKind.END, own))
        self.send()

    def ready(self) -> bool:
        """True if a message could be committed now."""
        return self.state.ready

    def full(self) -> bool:
        """True if the disk has too little room for a message."""
        return self.state.full

    def takes_dsn(self) -> bool:
        """True if all nodes support delivery status notifications."""
        return self.state.takes_dsn

    def more_to_send(self) -> bytes:
        return self._long.popleft() if self._long else b""

    def take_frame(self, kind: int, body: memoryview) -> None:
        match kind:
            case FrameKind.ANSWERS:
                waiting = self._waiting
                for number, outcome, text in decode_answers(body):
                    mail = waiting.pop(number, None)
                    if mail is None:
                        raise FrameError(f"an answer to message {number}, which does not wait for one")
                    if outcome == CommitOutcome.QUEUED:
                        mail.done(MessageId(text), None)
                    else:
                        mail.done(None, error_of(outcome, text))
            case FrameKind.TOLD:
                self.people.take(body)
            case FrameKind.STATE:
                self.state = decode_state(body)
                self._on_state(self.state)
            case FrameKind.SETTINGS:
                self._on_settings(decode_settings(body))
            case FrameKind.DRAIN:
                self._on_drain(decode_drain(body))
            case _:
                raise FrameError(f"a frame of kind {kind} from the node")

    def line_lost(self) -> None:
        waiting, self._waiting = self._waiting, {}
        self._long.clear()
        self.people.line_lost()
        for mail in waiting.values():
            mail.done(None, OutcomeUnknown("the line to the node was lost"))
        self._on_lost()


class WorkerServer(SmtpServer):
    """The server of one worker: its limits on connections hold over all of them."""

    def __init__(self, settings: SmtpSettings, connection_counts: ConnectionCounts, **rest: Any) -> None:
        self._connection_counts = connection_counts
        super().__init__(settings, **rest)

    def admit(self, session: AnySession, peer: Any) -> Client | str:
        admitted = super().admit(session, peer)
        if not isinstance(admitted, str):
            self._connection_counts.come(self._sessions[session])
        return admitted

    def forget(self, session: AnySession) -> None:
        self._connection_counts.go(self._sessions[session])
        super().forget(session)

    def _connections(self) -> int:
        return self._connection_counts.total()

    def _connections_of(self, client: int) -> int:
        return self._connection_counts.of(client)


def share(settings: SmtpSettings, workers: int) -> SmtpSettings:
    """Return the settings of one worker: its part of the memory, but enough for the largest message."""
    memory_bytes = max(settings.max_inflight_bytes // workers, settings.max_message_bytes)
    return msgspec.structs.replace(settings, max_inflight_bytes=memory_bytes)


class Worker:
    """The life of a worker: begun by its node, ended by it, or by its end."""

    def __init__(
        self,
        begin: Begin,
        line: socket.socket,
        on_state: Callable[[NodeState], None],
        signer_of: SignerOf = without_keys,
    ) -> None:
        """`on_state` hears of every change of the node's state."""
        self._begin = begin
        self._socket = line
        self._on_state = on_state
        self._signer_of = signer_of
        self._drain_s: asyncio.Future[float]

    async def run(self) -> None:
        """Serve until the node wants no more, or is gone.

        Raises:
            OSError: a listener cannot be used.
        """
        loop = asyncio.get_running_loop()
        begin = self._begin
        self._drain_s = loop.create_future()
        line = NodeLine(
            loop,
            begin.state,
            on_state=self._on_state,
            on_settings=self._configure,
            on_drain=self._end,
            on_lost=self._lost,
        )
        listeners = [(name, socket.socket(fileno=fd)) for name, fd in begin.listeners]
        self._server = server = WorkerServer(
            share(begin.given.settings, begin.workers),
            ConnectionCounts(begin.connection_counts, begin.workers, begin.connection_counts_key, begin.number),
            submit=line.submit,
            ready=line.ready,
            full=line.full,
            takes_dsn=line.takes_dsn,
            sockets=[listening for _, listening in listeners],
            names=[name for name, _ in listeners],
            keys=begin.given.keys,
            certificates=begin.given.certificates,
            signer_of=self._signer_of,
            logins=line.people,
            recipients=line.people,
            is_banned=line.people.is_banned,
        )
        await loop.create_unix_connection(lambda: line, sock=self._socket)
        await server.start()
        line.send(frame(FrameKind.READY))
        reports = loop.create_task(self._report(line), name="worker-reports")
        reports.add_done_callback(self._reports_ended)
        try:
            drain_s = await self._drain_s
            if line.lost:
                log.warning("the node is gone: ending worker=%d", begin.number)
            await server.drain(drain_s)
        finally:
            reports.cancel()
            await server.close()
            line.send(frame(FrameKind.REPORT, encode(report_of(server.statistics))))
            line.end()
        await asyncio.sleep(0)

    def _configure(self, given: Given) -> None:
        self._server.configure(share(given.settings, self._begin.workers), given.keys, given.certificates)

    def _end(self, drain_s: float) -> None:
        if not self._drain_s.done():
            self._drain_s.set_result(drain_s)

    def _lost(self) -> None:
        self._end(GOODBYE_S)

    async def _report(self, line: NodeLine) -> None:
        """Tell what is counted, at least to tell that this worker lives."""
        while True:
            line.send(frame(FrameKind.REPORT, encode(report_of(self._server.statistics))))
            await asyncio.sleep(REPORT_S)

    def _reports_ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None and not self._drain_s.done():
            self._drain_s.set_exception(error)
