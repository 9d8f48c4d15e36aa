"""Acknowledgements that the thread which syncs the log sends by itself: nobody is woken for them.

    loop            entries of the leader ──▶ log's writer, with the frame "stored up to 4711"
    writer's thread                           write, sync ──▶ the frame leaves, on a connection of its own

The loop dials that connection to whoever leads, and lends it to the writer. Without it (there is none yet, it is full
or lost, the leader's release has no such channel) acknowledgements go through the loop. So they do with TLS, which the
writer's thread cannot speak.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

from smtpraft import compiled, fastlog
from smtpraft.cluster.network import wire
from smtpraft.cluster.network.connection import Connection
from smtpraft.cluster.network.handshake import Channel, Established
from smtpraft.consensus.messages import Message, MessageType
from smtpraft.storage import WalWriter
from smtpraft.storage.fastwriter import CompiledWalWriter
from smtpraft.types import NO_NODE, NodeId

log = logging.getLogger("smtpraft.cluster.connection")

VERSION_MIN: Final = 2
"""Of the protocol: the first release has no such channel."""
RETRY_S: Final = 1.0


class ChannelOpener(Protocol):
    """What is needed of the transport."""

    def who(self, peer: NodeId) -> Established | None: ...

    async def open_channel(self, peer: NodeId, channel: Channel) -> Connection | None: ...


class Acknowledging:
    """The connection for acknowledgements of one node, if its log's writer can use one. Loop thread only."""

    def __init__(
        self,
        transport: ChannelOpener,
        writer: WalWriter,
        in_a_hurry: Callable[[], bool],
        on_failure: Callable[[BaseException], None],
    ) -> None:
        """`in_a_hurry` returns True if somebody at this node waits for what follows a sync."""
        self._in_a_hurry = in_a_hurry
        self._transport = transport
        self._writer = writer if isinstance(writer, CompiledWalWriter) and compiled.FAST_PATH else None
        self._on_failure = on_failure
        self._task: asyncio.Task[None] | None = None
        self._wanted = NO_NODE
        self._line = 0
        self.leader = NO_NODE
        """Whom the writer can tell now; "" if nobody."""

    def follow(self, leader: NodeId) -> None:
        """Have a connection to `leader` from now on, and to nobody else; "": to nobody."""
        if leader == self._wanted or self._writer is None:
            return
        self.close()
        self._wanted = leader
        if leader != NO_NODE:
            self._task = asyncio.get_running_loop().create_task(self._keep(leader), name=f"acknowledge-{leader}")
            self._task.add_done_callback(self._ended)

    def close(self) -> None:
        """Take the connection back, and close it."""
        if self._task is not None:
            self._task.cancel()
            self._task = None
        self._wanted = NO_NODE
        self._take_back(self._line)

    @property
    def done(self) -> bool:
        """True if the writer has sent what stands for the answers to the write that it reports at this moment."""
        return self._writer is not None and self._writer.acknowledged

    def frame(self, answers: tuple[Message, ...], last_index: int) -> bytes:
        """Return what the writer is to send when the log is stored up to `last_index`; empty: the loop sends it.

        It stands for the first of the `answers`, which may leave when that is so.
        """
        if not answers or self.leader == NO_NODE:
            return b""
        answer = answers[0]
        if answer.type is not MessageType.APP_RESP or answer.to != self.leader or answer.reject:
            return b""
        if answer.index != last_index:
            return b""
        self.hush()
        kind, head, _ = wire.encode_message(answer)
        return fastlog.encode_frame(kind, head)

    def hush(self) -> None:
        """Have the writer wake nobody for what it acknowledges, unless somebody waits for what follows."""
        if self._writer is not None:
            self._writer.be_quiet(not self._in_a_hurry())

    async def _keep(self, leader: NodeId) -> None:
        while True:
            who = self._transport.who(leader)
            if who is not None and who.version >= VERSION_MIN and not who.encrypted:
                connection = await self._transport.open_channel(leader, Channel.ACKNOWLEDGEMENT)
                if connection is not None:
                    try:
                        await self._lend(leader, connection)
                    finally:
                        connection.abort("it is for the leader alone", tell=False)
            await asyncio.sleep(RETRY_S)

    async def _lend(self, leader: NodeId, connection: Connection) -> None:
        if connection.fd < 0 or self._writer is None:
            await connection.closed.wait()  # only the loop can write to it
            return
        try:
            # One of its own: the transport may close the other at any time, and its number be another file's by then.
            fd = os.dup(connection.fd)
        except OSError as error:
            log.warning("the log's writer cannot acknowledge leader=%s error=%s", leader, error)
            return
        line = self._line = self._writer.lend(fd)
        connection.lend(partial(self._writer.say, line))
        self.leader = leader
        try:
            await connection.closed.wait()
        finally:
            self._take_back(line)

    def _take_back(self, line: int) -> None:
        if self._writer is not None and self.leader != NO_NODE and line == self._line:
            self.leader = NO_NODE
            self._writer.lend(-1)

    def _ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self._on_failure(error)
