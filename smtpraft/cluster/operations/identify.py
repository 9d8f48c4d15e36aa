"""Asks the node at an address for its identity and its cluster. Both sides prove that they know the secret.

A new node does this before it joins a cluster, and a leader before it adds a node. The response is one frame of type
243 on the same connection, with a `NodeAnswer` as MessagePack. A guest's request is answered in the same way.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import AsyncIterator, Callable
from typing import TYPE_CHECKING, Final

import msgspec

from smtpraft._version import __version__
from smtpraft.cluster.network import tls
from smtpraft.cluster.network.connection import FRAME_ANSWER
from smtpraft.cluster.network.guests import VISIT_S
from smtpraft.cluster.network.handshake import (
    HANDSHAKE_TIMEOUT_S,
    Asker,
    Dialler,
    Guest,
    HandshakeRefused,
    NodeIdentity,
    Reason,
)
from smtpraft.cluster.state.members import Row, rows_of
from smtpraft.errors import SmtpRaftError
from smtpraft.fastlog import CorruptFrame, FrameDecoder, encode_frame
from smtpraft.runtime.addresses import format_address

if TYPE_CHECKING:
    from smtpraft.cluster.replication.driver import Driver

ANSWER_BYTES_MAX: Final = 8 * 1024 * 1024
READ_BYTES: Final = 65_536


class NoAnswer(SmtpRaftError):
    """The address is unreachable, or its node refused the handshake or gave no valid answer.

    `reason` is None if nothing answered, and GARBAGE if the answer was not a node's.
    """

    def __init__(self, text: str, reason: Reason | None = None) -> None:
        super().__init__(text)
        self.reason = reason


class NodeAnswer(msgspec.Struct, frozen=True):
    """A node's description of itself and its cluster. `members` is empty if it knows none."""

    node: str
    cluster_id: bytes
    cluster_name: str
    incarnation: int
    takes_part: bool
    release: str
    members: list[Row] = []
    voters: list[str] = []


def describe(driver: Driver) -> NodeAnswer:
    """Return the description of the node that `driver` runs."""
    admission, options = driver.membership.admission, driver.options
    return NodeAnswer(
        driver.id,
        options.cluster_id,
        options.cluster_name,
        admission.incarnation,
        admission.taking_part,
        __version__,
        rows_of(driver.membership.roster.members.values() if admission.taking_part else ()),
        list(driver.core.conf_state.voters),
    )


def encode_answer(answer: NodeAnswer) -> bytes:
    """Encode `answer` as an ANSWER frame."""
    return encode_frame(FRAME_ANSWER, msgspec.msgpack.encode(answer))


async def ask(identity: NodeIdentity, host: str, port: int, timeout_s: float = HANDSHAKE_TIMEOUT_S) -> NodeAnswer:
    """Return the description of the node at `host:port`. `identity` is ours; its cluster id is ignored.

    Raises:
        NoAnswer: the message gives the reason.
    """
    async with _asking(format_address(host, port), timeout_s):
        stream = None if identity.secret is None else tls.dial(required=identity.requires_tls)
        try:
            answer = await _ask_once(Asker(identity), host, port, stream)
        except HandshakeRefused as refused:
            if stream is None or refused.reason is not Reason.TLS_DECLINED:
                raise
            answer = await _ask_once(Asker(identity), host, port, None)
        return msgspec.msgpack.decode(answer, type=NodeAnswer)


async def visit(guest: Guest, host: str, port: int) -> bytes:
    """Return the answer of the member at `host:port` to the request of `guest`. There is no fallback to clear text.

    Raises:
        NoAnswer: the message gives the reason.
    """
    async with _asking(format_address(host, port), HANDSHAKE_TIMEOUT_S) as limit:

        def allow_more_time() -> None:
            limit.reschedule(asyncio.get_running_loop().time() + VISIT_S)

        return await _ask_once(guest, host, port, tls.dial(required=True), allow_more_time)


@contextlib.asynccontextmanager
async def _asking(address: str, timeout_s: float) -> AsyncIterator[asyncio.Timeout]:
    """Limit the time of a conversation with `address`, and turn its failures into `NoAnswer`."""
    try:
        async with asyncio.timeout(timeout_s) as limit:
            yield limit
    except TimeoutError:
        raise NoAnswer(f"no answer from {address} within {timeout_s:g} s") from None
    except ssl.SSLError as error:
        raise NoAnswer(f"{address} sent an invalid response: {tls.describe_error(error)}", Reason.GARBAGE) from None
    except OSError as error:
        raise NoAnswer(f"no answer from {address}: {error.strerror or error}") from None
    except HandshakeRefused as refused:
        raise NoAnswer(f"{address} refuses: {refused.text}", refused.reason) from None
    except (CorruptFrame, msgspec.DecodeError) as error:
        raise NoAnswer(f"{address} sent an invalid response: {error}", Reason.GARBAGE) from None


async def _ask_once(
    asker: Dialler, host: str, port: int, stream: tls.TlsStream | None, on_proven: Callable[[], None] = lambda: None
) -> bytes:
    reader, writer = await asyncio.open_connection(host, port)
    try:
        return await _converse(asker, stream, reader, writer, on_proven)
    finally:
        writer.close()
        with contextlib.suppress(OSError):
            await writer.wait_closed()


async def _converse(
    asker: Dialler,
    stream: tls.TlsStream | None,
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    on_proven: Callable[[], None],
) -> bytes:
    writer.write((stream or asker).start())
    while asker.established is None:
        data = await reader.read(READ_BYTES)
        if not data:
            raise ConnectionResetError("it closed the connection; a node of an older release cannot answer")
        if answer := asker.receive(data) if stream is None else stream.shake_hands(asker, data):
            writer.write(answer)
    on_proven()
    decoder = FrameDecoder(ANSWER_BYTES_MAX)
    data = asker.established.rest
    while True:
        for kind, head, tail in decoder.feed(data) if data else ():
            if kind == FRAME_ANSWER:
                return head + tail
        data = await reader.read(READ_BYTES)
        if not data:
            raise ConnectionResetError("it closed the connection without an answer")
        if stream is not None:
            data = stream.decrypt(data)
