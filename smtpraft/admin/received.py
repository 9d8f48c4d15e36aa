"""Find a message by the id in its `Received:` line, which is older than its queue id.

That line is part of what was committed, so any node can look: first into the log, from its end, then into the messages
that are queued for longer than the log reaches back. A message that has left both is known by the log line `Reception`.
"""

from __future__ import annotations

import asyncio
import json
import re
from typing import Final, Protocol

from smtpraft.spool import commands
from smtpraft.spool.client import SpoolClient
from smtpraft.spool.commands import AcceptHeader, ChunkHeader, NewerCommand, Refusal
from smtpraft.spool.types import MessageId, MessageNotFound, id_of_entry, index_of

SEARCH_S: Final = 8.0
STEPS: Final = 50  # small entries between two yields to the loop
SMALL_BYTES: Final = 32 * 1024  # a larger entry gets a turn of the loop to itself
PAGE_MESSAGES: Final = 500
LINE_BYTES: Final = 2048
_ID: Final = re.compile(r"[0-9a-f]{4,16}-[0-9a-f]{1,16}")


class ReadableLog(Protocol):
    """What is needed of `cluster.Node`."""

    async def read_entry(self, index: int) -> bytes: ...


def is_received_id(text: str) -> bool:
    """True if `text` is written like the id in a `Received:` line of ours."""
    return _ID.fullmatch(text) is not None


async def find_received(
    log: ReadableLog, client: SpoolClient, received: str, first: int, last: int
) -> MessageId | None:
    """Return the queue id of the message whose `Received:` line has the id `received`; None: it is not found.

    `first` and `last` are the ends of the log.
    """
    wanted = re.compile(rb"^Received: [^;]{0,1000}? id %s(;|\r\n)" % re.escape(received.encode()))
    try:
        async with asyncio.timeout(SEARCH_S):
            return await _in_log(log, wanted, received.encode(), first, last) or await _in_queue(client, wanted, first)
    except TimeoutError:
        return None


async def _in_log(log: ReadableLog, wanted: re.Pattern[bytes], word: bytes, first: int, last: int) -> MessageId | None:
    for index in range(last, max(first, 1) - 1, -1):
        command = await _command(log, index)
        if word not in command or (decoded := _decoded(command)) is None:
            continue
        header, at = decoded
        if not wanted.match(command[at : at + LINE_BYTES]):
            continue  # somebody quotes it
        if isinstance(header, AcceptHeader):
            return id_of_entry(index)
        if isinstance(header, ChunkHeader):  # the beginning of a long message, whose envelope comes last
            for later in range(index + 1, last + 1):
                follows = _decoded(await _command(log, later))
                if follows and isinstance(follows[0], AcceptHeader) and follows[0].upload == header.upload:
                    return id_of_entry(later)
    return None


async def _command(log: ReadableLog, index: int) -> bytes:
    """Return the command at `index`, nothing if there is none."""
    try:
        command = await log.read_entry(index)
    except LookupError:
        command = b""  # an entry of the cluster's own, or compacted meanwhile
    if index % STEPS == 0 or len(command) > SMALL_BYTES:
        await asyncio.sleep(0)
    return command


def _decoded(command: bytes) -> tuple[commands.Header, int] | None:
    try:
        decoded = commands.decode(command)
    except NewerCommand:
        return None
    return None if isinstance(decoded, Refusal) else decoded[1:]


async def _in_queue(client: SpoolClient, wanted: re.Pattern[bytes], first: int) -> MessageId | None:
    after: MessageId | None = None
    while True:
        page = await client.listing(limit=PAGE_MESSAGES, after=after, recipients_max=0, linearizable=False)
        for text in page.messages:
            message = MessageId(json.loads(text)["id"])
            if index_of(message) >= first:
                return None  # the log was looked through
            try:
                parts = await client.body(message, parts_max=1)
            except MessageNotFound:
                continue
            if parts and wanted.match(parts[0][:LINE_BYTES]):
                return message
        after = page.following
        if after is None:
            return None
