"""Connections between simulated nodes and those who speak to them from outside: clients and destinations of mail.

A node has its end as asyncio gives it a socket: a transport, and a protocol of its own. Who is outside is a `Party`,
which hears what comes and says what it likes, in virtual time and without a loop. Bytes arrive late, whole and in
order. When a process dies, so do its connections, and the parties hear it.
"""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol, cast

from smtpraft.simulator.timeline import Timeline

Address = tuple[str, int]
PIECE_BYTES: Final = 16 * 1024
"""More than this does not come in one read."""


class Party:
    """Somebody outside, at the other end of a connection."""

    line: VirtualConnection
    """Set before anything is heard."""

    def met(self) -> None:
        """The connection is there."""

    def heard(self, data: bytes, told_by: object) -> None:
        """Something has come; `told_by`: what the node's process said of itself when it sent that."""

    def left(self) -> None:
        """The node has closed, or its process has died."""


SILENCE: Final = Party()
"""Nobody: who calls hears neither yes nor no."""


class Loop(Protocol):
    """What a connection needs of the loop of its node's process."""

    closed: bool
    connections: dict[VirtualConnection, None]
    """Those that are open."""

    def enter(self, act: Callable[..., object], *arguments: object) -> None:
        """Do something on the loop now, if the process still runs; when it goes on, if it stands still."""

    def call_soon(self, callback: Callable[..., object], *args: Any) -> Any:
        """Do something at the end of this event."""

    def introduce(self) -> object:
        """Return what its process says of itself now."""


class VirtualConnection(asyncio.Transport):
    """One connection: the transport of the node's end, and what the party has."""

    def __init__(self, timeline: Timeline, loop: Loop, party: Party, peer: Address, delay_us: int) -> None:
        super().__init__()
        self._timeline = timeline
        self._loop = loop
        self._party = party
        self._peer = peer
        self._delay_us = delay_us
        self._protocol: asyncio.Protocol | asyncio.BufferedProtocol | None = None
        self._closing = False
        self._over = False
        """The party has closed, or heard that the node has."""
        self._heard_until = 0
        """When the last of what was said to the node arrives."""
        self._reading = True
        self._unread: list[tuple[bytes | None, Callable[[], object] | None]] = []
        """What came while the node did not read, and who hears when it does; None: the party has said all."""

    # The node's end.

    def begin(self, protocol: asyncio.BaseProtocol) -> None:
        """Let the node's protocol have its end."""
        self._loop.connections[self] = None
        self._protocol = cast(asyncio.Protocol, protocol)
        protocol.connection_made(self)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._peer if name == "peername" else default

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if not self._closing:
            self._timeline.after(self._delay_us, self._tell, bytes(data), self._loop.introduce())

    def writelines(self, list_of_data: Any) -> None:
        self.write(b"".join(list_of_data))

    def write_eof(self) -> None:
        """What follows is read and thrown away: the party may take it for the end."""
        self._timeline.after(self._delay_us, self._leave)

    def can_write_eof(self) -> bool:
        return True

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """The network takes all at once."""

    def pause_reading(self) -> None:
        self._reading = False

    def resume_reading(self) -> None:
        self._reading = True
        if self._unread:
            self._loop.call_soon(self._read_on)

    def is_reading(self) -> bool:
        return self._reading

    def is_closing(self) -> bool:
        return self._closing

    def close(self) -> None:
        if not self._closing:
            self._closing = True
            self._loop.call_soon(self._lost)
            self._timeline.after(self._delay_us, self._leave)

    abort = close

    def _lost(self) -> None:
        self._loop.connections.pop(self, None)
        protocol, self._protocol = self._protocol, None
        if protocol is not None:
            protocol.connection_lost(None)

    def _arrived(self, data: bytes | None, was_read: Callable[[], object] | None) -> None:
        if self._unread or not self._reading:
            self._unread.append((data, was_read))
        else:
            self._take(data, was_read)

    def _read_on(self) -> None:
        while self._unread and self._reading:
            self._take(*self._unread.pop(0))

    def _take(self, data: bytes | None, was_read: Callable[[], object] | None) -> None:
        protocol = self._protocol
        if protocol is None or self._closing:
            return
        if was_read is not None:
            was_read()
        if data is None:
            if not protocol.eof_received():
                self.close()
        elif isinstance(protocol, asyncio.BufferedProtocol):
            buffer = cast(memoryview, protocol.get_buffer(len(data)))
            count = min(len(data), len(buffer))
            buffer[:count] = data[:count]
            protocol.buffer_updated(count)
            if count < len(data):
                self._unread.insert(0, (data[count:], None))
                if self._reading:
                    self._loop.call_soon(self._read_on)
        else:
            protocol.data_received(data)

    # The party's end.

    def say(self, data: bytes, pause_us: int = 0, was_read: Callable[[], object] | None = None) -> None:
        """Send something to the node, after a pause; `was_read` is called when its process reads the end of it."""
        last = (len(data) - 1) // PIECE_BYTES
        for number in range(last + 1):
            piece = data[number * PIECE_BYTES : (number + 1) * PIECE_BYTES]
            self._to_node(pause_us, self._arrived, piece, was_read if number == last else None)

    def hang_up(self) -> None:
        """Close it: the node reads what was said before, and then that there is no more."""
        if not self._over:
            self._over = True
            self._to_node(0, self._arrived, None, None)

    def reset(self) -> None:
        """Cut it: the node may not have read all that was said."""
        if not self._over:
            self._over = True
            self._to_node(0, self._broken)

    def _to_node(self, pause_us: int, act: Callable[..., object], *arguments: object) -> None:
        at = self._heard_until = max(self._timeline.now + pause_us + self._delay_us, self._heard_until)
        self._timeline.after(at - self._timeline.now, self._loop.enter, act, *arguments)

    def _broken(self) -> None:
        if not self._closing:
            self._closing = True
            self._lost()

    def _tell(self, data: bytes, told_by: object) -> None:
        if not self._over:
            self._party.heard(data, told_by)

    def _leave(self) -> None:
        if not self._over:
            self._over = True
            self._party.left()

    def die(self) -> None:
        """The node's process is dead."""
        self._closing = True
        self._timeline.after(self._delay_us, self._leave)


class VirtualListener:
    """Where a node's process listens, as asyncio has it."""

    def __init__(self, loop: Loop, address: Address, factory: Callable[[], asyncio.BaseProtocol]) -> None:
        self.loop = loop
        self._address = address
        self._factory = factory
        self.is_open = True

    @property
    def sockets(self) -> Sequence[VirtualListener]:
        """Return itself: there is one."""
        return (self,)

    def getsockname(self) -> Address:
        """Return where it listens."""
        return self._address

    def meet(self, connection: VirtualConnection) -> None:
        """Let somebody in who has called."""
        if self.is_open:
            connection.begin(self._factory())
        else:
            connection.close()

    def close(self) -> None:
        """Let nobody in any more."""
        self.is_open = False


class VirtualInternet:
    """Who can be reached from where: nodes by parties, and parties by nodes."""

    def __init__(self, timeline: Timeline, draw_delay_us: Callable[[], int]) -> None:
        self._timeline = timeline
        self._draw_delay_us = draw_delay_us
        self._listeners: dict[Address, VirtualListener] = {}
        self._parties: dict[Address, Callable[[], Party | None]] = {}

    # Nodes.

    def listen(self, loop: Loop, address: Address, factory: Callable[[], asyncio.BaseProtocol]) -> VirtualListener:
        """Let the process of `loop` listen there, in the place of the one before it."""
        listener = self._listeners[address] = VirtualListener(loop, address, factory)
        return listener

    async def connect(
        self, loop: Loop, factory: Callable[[], asyncio.BaseProtocol], address: Address
    ) -> tuple[VirtualConnection, asyncio.BaseProtocol]:
        """Connect a node to whoever answers at `address`.

        Raises:
            ConnectionRefusedError: nobody does.
        """
        delay_us = self._draw_delay_us()
        await asyncio.sleep(2 * delay_us / 1e6)
        party = self._parties[address]()
        if party is None:
            raise ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
        if party is SILENCE:
            await asyncio.Event().wait()
        connection = VirtualConnection(self._timeline, loop, party, address, delay_us)
        party.line = connection
        protocol = factory()
        connection.begin(protocol)
        self._timeline.after(0, party.met)
        return connection, protocol

    # Parties.

    def answer(self, address: Address, called: Callable[[], Party | None]) -> None:
        """Have `called` say who speaks with a node that connects there: nobody (None), or not even that (`SILENCE`)."""
        self._parties[address] = called

    def call(self, party: Party, peer: Address, address: Address) -> None:
        """Connect `party`, whose address is `peer`, to the node at `address`; it has `left` if none listens."""
        delay_us = self._draw_delay_us()
        listener = self._listeners.get(address)
        if listener is None or listener.loop.closed:
            self._timeline.after(2 * delay_us, party.left)
            return
        connection = VirtualConnection(self._timeline, listener.loop, party, peer, delay_us)
        party.line = connection
        listener.loop.connections[connection] = None
        self._timeline.after(delay_us, listener.loop.enter, listener.meet, connection)
