"""The SMTP sink: a server that accepts all mail, and passes its exact bytes to a callback or discards them.

It is the destination in the demo, the benchmarks and the cluster tests. `tools/bench/sink.py` runs it as a process.
"""

import asyncio
import ssl
from collections.abc import Callable
from typing import Final, cast

from smtpraft.runtime.acknowledgements import acknowledge

COMMAND_BYTES_MAX: Final = 4096
BACKLOG: Final = 1024

_END: Final = b"\r\n.\r\n"
_END_BYTES: Final = len(_END)
_OK: Final = b"250 2.0.0 Ok\r\n"
_EXTENSIONS: Final = b"250-PIPELINING\r\n250-SIZE 104857600\r\n250-8BITMIME\r\n250 SMTPUTF8\r\n"

type OnMessage = Callable[[list[str], bytes], None]
"""Called with the recipients and the content of each message, before its 250 is sent."""


class SinkSession(asyncio.Protocol):
    """One SMTP connection to the sink. Supports PIPELINING, and STARTTLS if `tls` is given.

    Without `arrived`, content is discarded as it comes in. Tests override `_take_command` and `_take_content`; each
    consumes input from the buffer, appends its reply, and returns False if it needs more input.
    """

    def __init__(self, arrived: OnMessage | None = None, tls: ssl.SSLContext | None = None) -> None:
        self._arrived = arrived
        self._tls = tls
        self._handshake: asyncio.Task[None] | None = None
        self._buffer = b""
        self._content: list[bytes] = []
        self._in_data = False
        self._is_done = False
        self._recipients: list[str] = []
        self.helo = ""
        """The name that the client gave in EHLO."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transport is not a subclass
        self._transport.write(b"220 sink.example ESMTP\r\n")

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        if self._handshake is not None:
            return  # decrypted data can arrive before `start_tls` has returned the transport to reply on
        replies: list[bytes] = []
        while self._buffer and (self._take_content(replies) if self._in_data else self._take_command(replies)):
            pass
        if replies:
            self._transport.write(b"".join(replies))
        elif data:  # no reply carries the acknowledgement, and Postfix holds back the rest of its message until then
            acknowledge(self._transport.get_extra_info("socket"))
        if self._is_done:
            self._transport.close()

    def _take_content(self, replies: list[bytes]) -> bool:
        # Content starts with the CRLF of the DATA line, so that the final dot of an empty message is found too.
        buffer = self._buffer
        end = buffer.find(_END)
        if end < 0:
            if self._arrived is not None:
                self._content.append(buffer[:-_END_BYTES])
            self._buffer = buffer[-_END_BYTES:]  # it may hold the beginning of `_END`
            return False
        self._buffer = buffer[end + _END_BYTES :]
        self._in_data = False
        if self._arrived is not None:
            content = b"".join([*self._content, buffer[: end + 2]])
            self._content.clear()
            self._arrived(self._recipients, content.replace(b"\r\n..", b"\r\n.")[2:])
        self._recipients = []
        replies.append(_OK)
        return True

    def _take_command(self, replies: list[bytes]) -> bool:
        line, found, rest = self._buffer.partition(b"\r\n")
        if not found:
            return len(line) > COMMAND_BYTES_MAX and self._end(replies, b"500 5.5.2 Line too long\r\n")
        self._buffer = rest
        verb = line[:4].upper()
        reply = _OK
        if verb == b"RCPT":
            self._recipients.append(line.decode().partition("<")[2].partition(">")[0] if self._arrived else "")
        elif verb == b"DATA":
            if self._recipients:
                self._in_data, self._buffer, reply = True, found + rest, b"354 Go on\r\n"
            else:
                reply = b"503 5.5.1 No recipients\r\n"
        elif verb in (b"MAIL", b"RSET", b"HELO"):
            self._recipients = []
        elif verb == b"EHLO":
            self.helo = line[5:].decode("ascii", "replace")
            reply = b"250-sink.example\r\n" + (b"250-STARTTLS\r\n" if self._tls is not None else b"") + _EXTENSIONS
        elif verb == b"QUIT":
            return self._end(replies, b"221 2.0.0 Bye\r\n")
        elif verb == b"STAR" and self._tls is not None:
            self._transport.pause_reading()
            self._handshake = asyncio.get_running_loop().create_task(self._start_tls(self._tls), name="sink-tls")
            self._tls, self._buffer = None, b""  # RFC 3207 §4.2: nothing sent in clear text carries over
            reply = b"220 2.0.0 Ready to start TLS\r\n"
        replies.append(reply)
        return True

    def _end(self, replies: list[bytes], reply: bytes) -> bool:
        """Have the connection closed after `reply`. Return False, because no further input is processed."""
        self._buffer = b""
        self._is_done = True
        replies.append(reply)
        return False

    async def _start_tls(self, context: ssl.SSLContext) -> None:
        try:
            secure = await asyncio.get_running_loop().start_tls(self._transport, self, context, server_side=True)
        except OSError:
            return  # the handshake failed, and the loop has closed the connection
        if secure is not None:
            self._transport, self._handshake = secure, None
            self.data_received(b"")


async def start_sink(port: int, arrived: OnMessage | None = None, tls: ssl.SSLContext | None = None) -> asyncio.Server:
    """Listen on a loopback port, with a `SinkSession(arrived, tls)` for each connection."""
    loop = asyncio.get_running_loop()
    return await loop.create_server(lambda: SinkSession(arrived, tls), "127.0.0.1", port, backlog=BACKLOG)
