"""Compiled code can let other threads run."""

import threading
from collections import deque
from itertools import chain, repeat, starmap
from operator import length_hint

from smtpraft.runtime.threads import offer_gil


def test_a_loop_in_c_that_offers_the_gil_lets_a_waiting_thread_run() -> None:
    """It rests on the interpreter: without it, a long transaction of the ledger would delay heartbeats."""
    gate = threading.Lock()
    gate.acquire()
    passed: list[bool] = []
    thread = threading.Thread(target=lambda: passed.append(gate.acquire()))
    thread.start()
    offers = repeat((), 10**9)
    # From the release on, no bytecode runs here but that of `offer_gil`.
    steps = chain(starmap(gate.release, [()]), starmap(offer_gil, offers))
    deque(zip(steps, iter(passed.__len__, 1), strict=False), maxlen=0)
    thread.join()
    assert length_hint(offers) > 0
