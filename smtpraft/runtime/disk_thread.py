"""A thread for a disk that may hang. Unlike a `ThreadPoolExecutor`, it does not keep the process from ending."""

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any

type _Call = tuple[asyncio.Future[Any], Callable[..., Any], tuple[object, ...]]


class DiskThread:
    """Runs calls in the order of their arrival. The caller bounds their number. The first starts the thread."""

    def __init__(self, name: str) -> None:
        self._calls: SimpleQueue[_Call | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._serve, name=name, daemon=True)
        self._busy_since: float | None = None

    def close(self) -> None:
        """Let the thread end after the calls that wait."""
        self._calls.put(None)

    def run[T](self, function: Callable[..., T], *arguments: object) -> asyncio.Future[T]:
        """Queue a call, and return its result. Cancelling the result drops a call that has not begun."""
        if self._thread.ident is None:
            self._thread.start()
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._calls.put((future, function, arguments))
        return future

    def busy_s(self) -> float:
        """Return for how long the current call has run, or 0."""
        since = self._busy_since
        return 0.0 if since is None else time.monotonic() - since

    def _serve(self) -> None:
        while (call := self._calls.get()) is not None:
            self._call(*call)
            del call  # it may hold a megabyte of mail

    def _call(self, future: asyncio.Future[Any], function: Callable[..., Any], arguments: tuple[object, ...]) -> None:
        if future.cancelled():
            return
        self._busy_since = time.monotonic()
        try:
            result, settle = function(*arguments), future.set_result
        except Exception as error:
            result, settle = error, future.set_exception
        self._busy_since = None
        with contextlib.suppress(RuntimeError):  # the loop has been closed while the disk hung
            future.get_loop().call_soon_threadsafe(_unless_cancelled, future, settle, result)


def _unless_cancelled(future: asyncio.Future[Any], settle: Callable[[Any], None], result: object) -> None:
    if not future.cancelled():
        settle(result)
