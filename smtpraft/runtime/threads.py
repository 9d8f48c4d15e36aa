"""Thread pools that start all their threads up front, and a way for compiled code to let other threads run.

The standard library's pool starts a thread when work is submitted. If the system has run out of threads by then,
`submit` raises, which would stop the node.
"""

from concurrent.futures import ThreadPoolExecutor
from threading import Barrier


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


def offer_gil() -> None:
    """Hand the GIL to a thread that has waited for the switch interval, if there is one.

    The interpreter does that at the start of each Python function. Compiled code does not, so its loops call this.
    """
