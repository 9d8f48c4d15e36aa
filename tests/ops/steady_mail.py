"""A mail store, and clients that send to all nodes: `python -m tests.ops.steady_mail DIRECTORY NODE…`.

Each message has a number. In DIRECTORY, `acknowledged` gets a line `NODE NUMBER` for each 250, and `delivered` a line
`NODE NUMBER` for each copy, with the address of the node that brought it. The clients end once `stop` exists, and then
`stopped` does. The store runs until it is killed.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, TextIO

from aiosmtpd.lmtp import LMTP

CLIENTS_PER_NODE: Final = 4
TEXT: Final = (b"x" * 70 + b"\r\n") * 14
_NUMBER: Final = re.compile(rb"^Number: (\d+)", re.MULTILINE)


class Store:
    def __init__(self, record: TextIO) -> None:
        self._record = record

    async def handle_DATA(self, server: Any, session: Any, envelope: Any) -> str:  # noqa: N802
        if found := _NUMBER.search(envelope.content):
            print(session.peer[0], int(found[1]), file=self._record)
        return "250 2.0.0 Stored"


async def send(node: str, numbers: Iterator[int], record: TextIO, stop: Path) -> None:
    """Send one message after the other, and connect again after any failure."""
    while not stop.exists():  # noqa: ASYNC240
        with contextlib.suppress(OSError):
            reader, writer = await asyncio.open_connection(node, 25)
            with contextlib.closing(writer):
                await reader.readline()
                writer.write(b"HELO client.example\r\n")
                reply = await reader.readline()
                while reply.startswith(b"250") and not stop.exists():  # noqa: ASYNC240
                    writer.write(b"MAIL FROM:<bob@example.org>\r\nRCPT TO:<ann@example.org>\r\nDATA\r\n")
                    if not [await reader.readline() for _ in range(3)][-1].startswith(b"354"):
                        break
                    number = next(numbers)
                    writer.write(b"From: bob@example.org\r\nNumber: %d\r\n\r\n%b.\r\n" % (number, TEXT))
                    if (reply := await reader.readline()).startswith(b"250"):
                        print(node, number, file=record)
        await asyncio.sleep(0.1)


async def main(directory: Path, nodes: list[str], acknowledged: TextIO, delivered: TextIO) -> None:
    store, numbers = Store(delivered), itertools.count()
    server = await asyncio.get_running_loop().create_server(lambda: LMTP(store, hostname="store"), port=24)
    await asyncio.gather(*(send(x, numbers, acknowledged, directory / "stop") for x in nodes * CLIENTS_PER_NODE))
    (directory / "stopped").touch()
    await server.serve_forever()


if __name__ == "__main__":
    where = Path(sys.argv[1])
    with (where / "acknowledged").open("w", 1) as first, (where / "delivered").open("w", 1) as second:
        asyncio.run(main(where, sys.argv[2:], first, second))
