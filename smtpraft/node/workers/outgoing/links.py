"""The node's end of the link for delivery to one worker: sends calls and content, and matches the results."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

from msgspec.structs import replace

from smtpraft.delivery.attempt import Abandoned
from smtpraft.delivery.fairness import Turns
from smtpraft.delivery.memory import TINY_BYTES
from smtpraft.errors import SmtpRaftError
from smtpraft.node.workers.frames import NUMBER, FrameKind
from smtpraft.node.workers.outgoing import calls
from smtpraft.runtime.frames import HEAD, FrameError
from smtpraft.runtime.link import Link
from smtpraft.runtime.sandbox import StepFailed, StepKilled

CONTENT_BYTES_MAX: Final = 1024 * 1024  # per frame, as in a log entry

Event = calls.Delivered | calls.Returned | calls.PipelineLeft | calls.Broken


class WorkerLost(Abandoned):
    """The worker has ended, or the node is stopping. A final dot may have been sent."""


class LookupFailed(SmtpRaftError):
    """A DNS query or an MTA-STS request has failed in the worker. The text says why."""


class Session(Protocol):
    """The node's stand-in for a session in the worker."""

    def take_event(self, event: Event) -> None: ...
    def worker_lost(self) -> None: ...


@dataclass(slots=True)
class _SentText:
    """A text that the worker has, or is getting."""

    ticket: int
    sender: str
    users: int = 0


class OutgoingLink(Link):
    """The link to one worker. `on_lost` is called once, when it has ended."""

    def __init__(self, on_lost: Callable[[OutgoingLink], None]) -> None:
        super().__init__(asyncio.get_running_loop())
        self._on_lost = on_lost
        self.sessions: dict[int, Session] = {}
        """The sessions that are open or being opened, by number."""
        self._texts: dict[int, _SentText] = {}  # by the `id` of the content, which its users keep alive
        self._turns: Turns[Iterator[bytes]] = Turns()

    def tell(self, call: calls.ToWorker) -> None:
        """Send a call without waiting for its result."""
        self.send(calls.call_frame(call))

    def offer(self, call: calls.Offer, content: Sequence[bytes]) -> None:
        """Send an offer and its message."""
        for block in content:
            self.send(_content_head(call.ticket, len(block)), block)
        self.tell(call)

    async def transact(self, call: calls.Transact, content: Sequence[bytes]) -> bytes:
        """Send a transaction, with its message unless the worker has that for another. Return as `wait_result`.

        Messages that are not tiny are sent as the worker reads them. Their senders take turns, and other calls pass.
        """
        text = self._texts.setdefault(id(content), _SentText(call.ticket, call.sender))

        def send(blocks: Sequence[bytes], last: calls.ToWorker) -> None:
            frames = _frames(text.ticket, blocks, calls.call_frame(last))
            if sum(map(len, content)) <= TINY_BYTES:
                self.send(*frames)
            elif not self.lost:
                self._turns.add((text.sender,), frames)
                self.send()

        send(() if text.users else content, replace(call, text=text.ticket))
        text.users += 1
        try:
            return await self.wait_result(call.number)
        finally:
            text.users -= 1
            if not text.users:
                del self._texts[id(content)]
                send((), calls.Forget(text.ticket))

    def more_to_send(self) -> bytes:
        found: list[bytes] = []
        size_bytes = 0
        while size_bytes < CONTENT_BYTES_MAX and (turn := self._turns.pop()) is not None:
            flow, frames = turn
            if frame := next(frames, b""):
                self._turns.add(flow, frames, first=True)
                found.append(frame)
                size_bytes += len(frame)
        return b"".join(found)

    async def wait_result(self, number: int) -> bytes:
        """Return the encoded value of the call `number`, which was sent in this pass of the loop.

        Raises:
            WorkerLost: the link has ended.
            Abandoned, StepFailed, LookupFailed: as the call has in the worker.
            RuntimeError: the call has hit a bug.
        """
        result: calls.CallResult | None = await self.calls.wait(number)
        if result is None:
            raise WorkerLost
        match result.raised:
            case None:
                return result.value
            case calls.CallError.ABANDONED:
                raise Abandoned
            case calls.CallError.STEP_FAILED:
                raise StepFailed(result.text, result.details)
            case calls.CallError.STEP_KILLED:
                raise StepKilled(result.text)
            case calls.CallError.LOOKUP_FAILED:
                raise LookupFailed(result.text)
            case calls.CallError.BUG:
                raise RuntimeError(f"in a worker: {result.details}")

    def end(self) -> None:
        """Close the link, and treat it as lost at once: a frozen worker would never take the last frames."""
        self._turns.clear()
        self.flush()
        self.abort()
        self.connection_lost(None)

    def take_frame(self, kind: int, body: memoryview) -> None:
        if kind != FrameKind.CALL:
            raise FrameError(f"a frame of kind {kind} from a worker")
        event = calls.decode_in_node(body)
        if isinstance(event, calls.CallResult):
            self.calls.answer(event.number, event)
        elif (session := self.sessions.get(event.session)) is not None:
            session.take_event(event)

    def link_lost(self) -> None:
        self._turns.clear()
        self._on_lost(self)
        for session in list(self.sessions.values()):
            session.worker_lost()


def _content_head(ticket: int, size_bytes: int) -> bytes:
    return HEAD.pack(1 + NUMBER.size + size_bytes, FrameKind.CONTENT) + NUMBER.pack(ticket)


def _frames(ticket: int, content: Sequence[bytes], last: bytes) -> Iterator[bytes]:
    for block in content:
        for at in range(0, len(block), CONTENT_BYTES_MAX):
            piece = memoryview(block)[at : at + CONTENT_BYTES_MAX]
            yield _content_head(ticket, len(piece)) + piece
    yield last
