"""Deletes quarantined messages that nobody has released within `delivery.quarantine_expire_s`, and kept mail
after its week.

Each node looks after the messages that it owns. No sender is notified: those of quarantined mail are mostly forged,
and those of kept mail could not be reached.

Downtime of the whole cluster does not count towards the quarantine. No quarantined message expires while the nodes have
different values for the setting.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from smtpraft.errors import SmtpRaftError
from smtpraft.spool.client import SpoolClient

log = logging.getLogger(__name__)

CHECK_S: Final = 60.0


async def expire_quarantine(client: SpoolClient, expire_s: Callable[[], float]) -> None:
    """Run until cancelled. `expire_s` returns the current setting; 0 means never."""
    while True:
        await asyncio.sleep(min(expire_s() or CHECK_S, CHECK_S))
        try:
            if (after_s := expire_s()) and (count := await client.expire_quarantined(round(after_s * 1000))):
                log.info("quarantine expired messages=%d after_s=%d", count, after_s)
            if count := await client.expire_kept():
                log.warning("kept mail dropped after a week messages=%d", count)
        except SmtpRaftError as error:  # no majority, or the node is stopping: the next round tries again
            log.debug("quarantine not expired reason=%r", error)
