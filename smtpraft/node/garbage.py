"""Runs full garbage collections only while the node is not leading other nodes.

A full collection visits every object while it holds the GIL. With a long queue in memory that takes 0.2 s, longer than
an election timeout. Reference counting and the young generations keep working as normal, and free nearly everything.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import time
from collections.abc import Awaitable, Callable
from typing import Final

log = logging.getLogger(__name__)

NEVER: Final = (1 << 31) - 1
CHECK_INTERVAL_S: Final = 60.0
EVERY_S: Final = 3600.0
WHILE_LEADING_S: Final = 24 * 3600.0
"""A leader that has not collected for this long transfers its leadership and then collects."""


def disable_full_collections() -> None:
    """Turn off automatic full collections, and exclude all existing objects from later ones."""
    gc.collect()
    gc.freeze()
    young, middle, _ = gc.get_threshold()
    gc.set_threshold(young, middle, NEVER)


async def collect_periodically(leads_others: Callable[[], bool], hand_over: Callable[[], Awaitable[object]]) -> None:
    """Collect about once an hour until cancelled. `hand_over` tries to transfer leadership and must not raise."""
    last = time.monotonic()
    while True:
        await asyncio.sleep(CHECK_INTERVAL_S)
        since_s = time.monotonic() - last
        if since_s < EVERY_S:
            continue
        if leads_others():
            if since_s < WHILE_LEADING_S:
                continue
            await hand_over()
        began = time.monotonic()
        found = gc.collect()
        last = time.monotonic()
        log.info("collected garbage objects=%d took_ms=%d", found, (last - began) * 1000)
