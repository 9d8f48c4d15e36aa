"""Resolves the host names of mail servers, on one thread per lookup.

The event loop's executor has only a few threads for all lookups, including those of the other nodes' names. A name
whose name servers do not answer blocks a thread for ten seconds, and the queue may hold thousands of such names.
"""

from __future__ import annotations

import _thread
import asyncio
import contextlib
import socket
import threading
from typing import Any, Final

LOOKUPS_MAX: Final = 500
"""Concurrent lookups; each blocks a thread."""

Found = list[tuple[Any, ...]]
"""The result of `socket.getaddrinfo`."""

_room: Final = threading.BoundedSemaphore(LOOKUPS_MAX)
_WAIT_S: Final = 0.1


async def look_up(host: str, port: int) -> Found:
    """Return the TCP addresses of `host`. An IP address is returned without using a thread.

    Raises:
        OSError: the host has no address, or the lookup failed.
    """
    if host[-1:].isdigit() or ":" in host:  # probably an IP address
        with contextlib.suppress(socket.gaierror):
            return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    loop = asyncio.get_running_loop()
    answer: asyncio.Future[Found] = loop.create_future()

    def tell(found: Found | None, error: OSError | None) -> None:
        if answer.done():
            return  # the caller was cancelled
        if found is not None:
            answer.set_result(found)
        else:
            answer.set_exception(error or OSError("no answer"))

    def ask() -> None:
        found, problem = None, None
        try:
            found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        except OSError as error:
            problem = error
        except UnicodeError as error:  # a label of more than 63 bytes
            problem = OSError(str(error))
        finally:
            _room.release()
        with contextlib.suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(tell, found, problem)

    while not _room.acquire(blocking=False):  # noqa: ASYNC110  # released by other threads
        await asyncio.sleep(_WAIT_S)
    # A pool would join its threads at exit, and `Thread.start` blocks until the thread runs.
    try:
        _thread.start_new_thread(ask, ())
    except RuntimeError as error:  # out of threads
        _room.release()
        raise OSError(str(error)) from None
    return await answer
