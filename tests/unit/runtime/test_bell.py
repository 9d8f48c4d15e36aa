"""The bell that wakes a worker thread."""

import threading

from smtpraft.runtime.bell import Bell


def test_rings_before_a_wait_end_only_that_wait() -> None:
    bell = Bell()
    assert not bell.wait(0)
    bell.ring()
    bell.ring()
    assert bell.wait(0)
    assert not bell.wait(0)


def test_another_thread_ends_a_wait() -> None:
    bell = Bell()
    ringer = threading.Thread(target=bell.ring)
    ringer.start()
    assert bell.wait()
    ringer.join()
