"""Reads the body of a request into memory that the SMTP sessions' budget lends.

Memory is taken as bytes arrive, so an announced length reserves nothing. A client must keep up `BYTES_PER_S_MIN`, and
cannot save more than `SILENCE_S` for later.
"""

import asyncio
from collections import deque
from typing import Final

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError

from smtpraft.admin.answers import ApiError
from smtpraft.admin.connection_limiter import ConnectionLimiter
from smtpraft.smtp.connection import MEMORY_WAIT_S
from smtpraft.smtp.memory import Loan, MemoryBudget

SILENCE_S: Final = 10.0
BYTES_PER_S_MIN: Final = 4096
BLOCK_BYTES: Final = 1024 * 1024
"""As large as the blocks in which a composed message comes back, so that these fit where the body was freed."""


async def read_body(
    request: web.Request, memory: MemoryBudget, loan: Loan, bytes_max: int, too_large: str
) -> deque[bytes]:
    """Return the body in blocks, of which only the last is below `BLOCK_BYTES`. The caller releases `loan`.

    Raises:
        ApiError: 413 with the text `too_large`; 408 for a slow client; 503 for lack of memory; 400.
    """
    loan.expected_bytes = request.content_length or 0
    if loan.expected_bytes > bytes_max:
        raise ApiError(413, too_large, "too-large")
    if isinstance(request.transport, ConnectionLimiter):
        request.transport.upload_began()
    content, loop = request.content, asyncio.get_running_loop()
    blocks: deque[bytes] = deque()
    block = bytearray()
    left_s = SILENCE_S
    try:
        async with asyncio.timeout(None) as silence:
            while not content.at_eof():
                deadline = loop.time() + left_s
                silence.reschedule(deadline)
                piece = await content.readany()
                left_s = min(SILENCE_S, deadline - loop.time() + len(piece) / BYTES_PER_S_MIN)
                if loan.size_bytes + len(piece) > bytes_max:
                    raise ApiError(413, too_large, "too-large")
                if not memory.try_take(loan, len(piece)):
                    silence.reschedule(None)  # this wait is not the client's fault
                    await _wait_for_memory(memory, loan, len(piece))
                block += piece
                if len(block) >= BLOCK_BYTES:
                    blocks.append(bytes(block))
                    block.clear()
    except TimeoutError:
        raise ApiError(408, "the body of the request did not arrive in time") from None
    except ConnectionError, HttpProcessingError, web.RequestPayloadError:
        raise ApiError(400, "the body is incomplete") from None
    if block:
        blocks.append(bytes(block))
    return blocks


async def _wait_for_memory(memory: MemoryBudget, loan: Loan, size_bytes: int) -> None:
    granted = asyncio.Event()
    pending = memory.request(loan, size_bytes, granted.set)
    try:
        async with asyncio.timeout(MEMORY_WAIT_S):
            await granted.wait()
    except TimeoutError:
        raise ApiError(503, "this node has no memory for the message now: use another node", "deferred") from None
    finally:
        if not granted.is_set():
            memory.withdraw(pending)
