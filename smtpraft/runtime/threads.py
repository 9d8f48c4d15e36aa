"""Thread pools: those that start all their threads up front, and the one thread that parses large messages.

The standard library's pool starts a thread when work is submitted. If the system has run out of threads by then,
`submit` raises, which would stop the node.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from threading import Barrier
from typing import TypeVar

_T = TypeVar("_T")


def started_pool(count: int, name: str) -> ThreadPoolExecutor:
    """Return a pool whose `count` threads are all running.

    Raises:
        RuntimeError: the system could not start a thread.
    """
    pool = ThreadPoolExecutor(count, thread_name_prefix=name)
    met = Barrier(count + 1)
    try:
        for _ in range(count):
            pool.submit(met.wait)
    except RuntimeError:
        met.abort()
        pool.shutdown(wait=False)
        raise
    met.wait()
    return pool


async def in_parser_thread(parse: Callable[[], _T]) -> _T:
    """Run work on a message that takes too long for the event loop, one message at a time.

    A search in a long header holds the GIL for milliseconds. After each system call, the loop may wait for one search
    of every such thread. A few of them would delay a leader's heartbeats by an election timeout.
    """
    return await asyncio.get_running_loop().run_in_executor(_parser_thread(), parse)


@cache
def _parser_thread() -> ThreadPoolExecutor:
    return ThreadPoolExecutor(1, "smtpraft-parser")
