"""A milter that adds `X-Filtered: milter` to each message. Packet: length u32 | command u8 | data."""

from __future__ import annotations

import asyncio
import contextlib
import struct
from typing import Final

_OPTIONS: Final = b"O" + struct.pack(">III", 6, 1, 0)  # version 6; may add header fields; wants every step
_CONTINUE: Final = b"c"
_REPLIES: Final = {
    b"O": (_OPTIONS,),
    b"E": (b"hX-Filtered\0milter\0", _CONTINUE),  # end of message
    b"D": (),  # macros
    b"A": (),  # abort
    b"K": (),  # next client
}


async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.closing(writer), contextlib.suppress(EOFError, ConnectionError):
        while (command := (await reader.readexactly(int.from_bytes(await reader.readexactly(4))))[:1]) != b"Q":
            if writer.is_closing():
                return
            writer.write(b"".join(len(each).to_bytes(4) + each for each in _REPLIES.get(command, (_CONTINUE,))))
