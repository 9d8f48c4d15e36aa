"""Wakes a worker thread. `threading.Event` does the same in Python code, with a new lock for each wait."""

import threading


class Bell:
    """Any thread may ring it, and one thread waits for it. Rings that come before a wait count as one."""

    def __init__(self) -> None:
        self._silence = threading.Lock()  # locked unless the bell has been rung
        self._silence.acquire()

    def ring(self) -> None:
        """End the current wait, or else the next one."""
        try:  # noqa: SIM105 -- `suppress` would cost more than the ring
            self._silence.release()
        except RuntimeError:
            pass

    def wait(self, timeout_s: float = -1) -> bool:
        """Block until the bell is rung, by default without a limit. Return False after `timeout_s`."""
        return self._silence.acquire(timeout=timeout_s)
