"""One end of the link between a node and a child process: reads frames, and writes them once per pass of the loop."""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, cast

from smtpraft.runtime.frames import FrameReader

log = logging.getLogger("smtpraft.smtp.worker_link")


class OpenCalls[Reply]:
    """The calls over one link that wait for their replies, by number. If the link is lost, each gets None."""

    def __init__(self) -> None:
        self._waiting: dict[int, Callable[[Reply | None], None]] = {}
        self._last_number = 0
        self._is_lost = False

    def new_number(self) -> int:
        """Return a number that no call has had."""
        self._last_number += 1
        return self._last_number

    def expect(self, number: int, done: Callable[[Reply | None], None]) -> None:
        """Call `done` once, with the reply to the call `number`."""
        if self._is_lost:
            done(None)
        else:
            self._waiting[number] = done

    async def wait(self, number: int) -> Reply | None:
        """Return the reply to the call `number`, which was sent in this pass of the loop.

        The loss of the link is no exception: in the future, one would form a cycle that holds the caller's content.
        """
        future: asyncio.Future[Reply | None] = asyncio.get_running_loop().create_future()
        self.expect(number, lambda reply: None if future.done() else future.set_result(reply))
        try:
            return await future
        finally:
            self._waiting.pop(number, None)

    def __contains__(self, number: int) -> bool:
        return number in self._waiting

    def answer(self, number: int, reply: Reply) -> None:
        """Pass on a reply. It is dropped if its caller has been cancelled."""
        if (done := self._waiting.pop(number, None)) is not None:
            done(reply)

    def fail_all(self) -> None:
        """Answer all open and all later calls with None."""
        self._is_lost = True
        waiting, self._waiting = self._waiting, {}
        for done in waiting.values():
            done(None)


class Link(asyncio.BufferedProtocol):
    """The common part of both ends. A subclass handles the frames and the loss of the link."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._transport: asyncio.Transport | None = None
        self._reader = FrameReader()
        self._outgoing: list[bytes] = []
        self._flushes = False
        self._reading_paused = False
        self._writing_paused = False
        self._long: deque[Iterator[bytes]] = deque()
        self.calls: OpenCalls[Any] = OpenCalls()
        self.lost = False

    def take_frame(self, kind: int, body: memoryview) -> None:
        """Handle a frame. `body` is valid only during the call. An exception closes the link."""
        raise NotImplementedError

    def link_lost(self) -> None:
        """Called once, when the link has been closed or lost. The open calls have failed by then."""

    def more_to_send(self) -> bytes:
        """Return the next low-priority frame, or b"" if there is none. Called while the transport has room."""
        while self._long:
            if data := next(self._long[0], b""):
                return data
            self._long.popleft()
        return b""

    def send_long(self, frames: Iterator[bytes]) -> None:
        """Send `frames` one by one, as the other end reads them. The frames of `send` may pass them."""
        self._long.append(frames)
        self.send()

    def send(self, *pieces: bytes) -> None:
        """Queue a frame, or its pieces, to be written with all other frames of this pass of the loop."""
        self._outgoing += pieces
        if not self._flushes:
            self._flushes = True
            self._loop.call_soon(self.flush)

    def flush(self) -> None:
        """Write the queued frames."""
        self._flushes = False
        transport = self._transport
        if transport is None or self.lost:
            self._outgoing.clear()
            return
        outgoing, self._outgoing = self._outgoing, []
        if outgoing and not transport.is_closing():
            transport.writelines(outgoing)
        if not self._writing_paused and (more := self.more_to_send()):
            transport.write(more)
            self.send()  # continue in the next pass, so that short messages can go in between

    def close(self) -> None:
        """Write the queued frames, then close the link."""
        self.flush()
        if self._transport is not None:
            self._transport.close()

    def abort(self) -> None:
        """Close the link without writing the queued frames."""
        if self._transport is not None:
            self._transport.abort()

    def set_reading(self, wanted: bool) -> None:
        """Resume reading if `wanted` is true, or else pause it."""
        transport = self._transport
        if transport is None or self.lost or wanted is not self._reading_paused or transport.is_closing():
            return
        self._reading_paused = not wanted
        if wanted:
            transport.resume_reading()
        else:
            transport.pause_reading()

    # Called by the transport.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=1024 * 1024)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._reader.room()

    def buffer_updated(self, nbytes: int) -> None:
        if self.lost:
            return
        try:
            for kind, body in self._reader.frames(nbytes):
                self.take_frame(kind, body)
        except Exception:
            log.exception("closing the link between the node and a child process after an error; please report it")
            self.abort()

    def pause_writing(self) -> None:
        self._writing_paused = True

    def resume_writing(self) -> None:
        self._writing_paused = False
        self.send()

    def connection_lost(self, error: Exception | None) -> None:
        if not self.lost:
            self.lost = True
            self._outgoing.clear()
            self._long.clear()
            self.calls.fail_all()
            self.link_lost()
