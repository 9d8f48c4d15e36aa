"""The lock that guards all writes to a log, with callbacks for a writer that borrows the log's state."""

from __future__ import annotations

from collections.abc import Callable
from threading import Lock
from types import TracebackType


class WriteLock:
    """A lock that calls the borrower's `take` callback after each acquire, and `give` before each release."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._take: Callable[[], None] | None = None
        self._give: Callable[[], None] | None = None

    def lend(self, take: Callable[[], None] | None, give: Callable[[], None] | None) -> None:
        """Set the borrower's callbacks. Pass None for both to remove them."""
        with self._lock:
            self._take, self._give = take, give

    def __enter__(self) -> None:
        self._lock.acquire()
        if self._take is not None:
            try:
                self._take()
            except BaseException:
                self._lock.release()
                raise

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            if self._give is not None:
                self._give()
        finally:
            self._lock.release()
