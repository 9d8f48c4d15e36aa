"""One end of the link between a node and an SMTP worker: reads frames, and writes them once per pass of the loop."""

from __future__ import annotations

import asyncio
import logging
from typing import Final, cast

from smtpraft.runtime import sockets
from smtpraft.runtime.frames import FrameReader

log = logging.getLogger("smtpraft.smtp.worker_link")

_JOIN_BYTES: Final = 64 * 1024  # below this size, joining the pieces is cheaper than a vectored write


class Link(asyncio.BufferedProtocol):
    """The common part of both ends. A subclass handles the frames and the loss of the link."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._transport: asyncio.Transport | None = None
        self._fd = -1
        self._reader = FrameReader()
        self._outgoing: list[bytes] = []
        self._flushes = False
        self._reading_paused = False
        self._writing_paused = False
        self.lost = False

    def take_frame(self, kind: int, body: memoryview) -> None:
        """Handle a frame. `body` is valid only during the call. An exception closes the link."""
        raise NotImplementedError

    def link_lost(self) -> None:
        """Called once, when the link has been closed or lost."""
        raise NotImplementedError

    def more_to_send(self) -> bytes:
        """Return the next low-priority frame, or b"" if there is none. Called while the transport has room."""
        return b""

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
        if outgoing:
            size_bytes = sum(map(len, outgoing))
            if size_bytes <= _JOIN_BYTES:
                sockets.write(transport, self._fd, b"".join(outgoing))
            else:
                sockets.write_parts(transport, self._fd, outgoing, size_bytes)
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
        self._fd = sockets.descriptor(transport)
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
            log.exception("the line between node and worker is broken; please report it")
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
            self.link_lost()
