"""Completes rotations of DKIM keys: the leader asks DNS for the record of each next key, until that key signs.

All progress is in the key's record, so a new leader goes on with the same wait. A missing or wrong record begins the
wait again. A lookup that fails proves nothing, and changes nothing.

A key replaces the domain's older keys of the same algorithm; if a domain has RSA and Ed25519 keys, `rotate` replaces
both. A retired key's record is needed for `delivery.expire_s` plus two days.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from smtpraft.config import DeliverySettings
from smtpraft.control.keys import ClusterClock, DkimKeys, KeyState, StoredKey
from smtpraft.errors import SmtpRaftError
from smtpraft.protocols.dkim.record import key_fault
from smtpraft.runtime.tasks import Tasks
from smtpraft.spool.recordclient import Records
from smtpraft.spool.records import Space

if TYPE_CHECKING:
    from smtpraft.protocols.dns.resolver import Dns

log = logging.getLogger("smtpraft.service.rotation")

PAUSE_S_MIN: Final = 1.0
PAUSE_S_MAX: Final = 60.0
LOOKUPS_MAX: Final = 16  # at the same time

NewResolver = Callable[[DeliverySettings], "Dns"]


def new_resolver(settings: DeliverySettings) -> Dns:
    """Return a resolver that asks the node's name servers."""
    from smtpraft.protocols.dns.resolver import Resolver

    return Resolver(settings.nameservers, logs_failures=False)


class Rotation:
    """Runs on every node, and sleeps while there is no next key."""

    def __init__(
        self,
        keys: DkimKeys,
        records: Records,
        clock: ClusterClock,
        *,
        is_in_charge: Callable[[], bool],
        settings: Callable[[], DeliverySettings],
        resolver: NewResolver = new_resolver,
    ) -> None:
        """`is_in_charge` is true on the leader of a cluster that has a document."""
        self._keys = keys
        self._clock = clock
        self._is_in_charge = is_in_charge
        self._settings = settings
        self._resolver = resolver
        self._tasks = Tasks(log, vital=False)  # mail flows without it
        self._changed = asyncio.Event()
        self.not_signing: list[StoredKey] = []
        """The next and the retired keys, for a reader that cannot wait. It may be some seconds old."""
        records.subscribe(lambda space: self._changed.set() if space is Space.DKIM else None)

    def start(self) -> None:
        """Begin `run` in the background."""
        self._tasks.start(self.run(), "dkim-rotation")

    async def close(self) -> None:
        """End it."""
        await self._tasks.close()

    async def run(self) -> None:
        """Watch the next keys, until cancelled. The pauses grow with the age of the newest."""
        while True:
            self._changed.clear()
            self.not_signing = [key for key in await self._keys.listed() if key.state is not KeyState.SIGNING]
            waiting = [key for key in self.not_signing if key.state is KeyState.NEXT]
            pause_s = None
            if waiting:
                await self._look(waiting)
                age_s = (self._clock.now_ms() - max(key.since_ms for key in waiting)) / 1000
                pause_s = min(age_s / 10, PAUSE_S_MAX - PAUSE_S_MIN)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await self._changed.wait()
            await asyncio.sleep(PAUSE_S_MIN)

    async def _look(self, waiting: list[StoredKey]) -> None:
        for start in range(0, len(waiting), LOOKUPS_MAX):
            if not self._is_in_charge():
                return
            dns = await asyncio.to_thread(self._resolver, self._settings())  # a new one has cached nothing
            await asyncio.gather(*(self._advance(key, dns) for key in waiting[start : start + LOOKUPS_MAX]))

    async def _advance(self, key: StoredKey, dns: Dns) -> None:
        from smtpraft.protocols.dns.resolver import Kind

        found = await dns.texts(key.name)
        fault = key_fault(found.records, key.record)
        if found.kind is Kind.FAILED or (fault and key.seen_ms is None):
            return
        before = self._keys.of(key.domain)
        try:
            after = await self._keys.observe(key, is_published=not fault)
        except SmtpRaftError as error:
            log.info("DKIM rotation postponed key=%s error=%r", key.name, error)
            return
        for changed in after:
            if changed not in before and changed.is_ed25519 == key.is_ed25519:
                self._log(changed, fault)

    def _log(self, key: StoredKey, fault: str) -> None:
        if key.state is KeyState.SIGNING:
            log.info("DKIM key signs key=%s", key.name)
        elif key.state is KeyState.RETIRED:
            until_ms = key.record_needed_until_ms(self._settings().expire_s)
            log.info("DKIM key retired key=%s remove_record_after=%s", key.name, self._shown(until_ms))
        elif key.seen_ms is not None:
            log.info("DKIM record seen key=%s signs_at=%s", key.name, self._shown(key.seen_ms + key.wait_ms))
        else:
            log.warning("DKIM record lost key=%s reason=%r", key.name, fault)

    def _shown(self, cluster_ms: int) -> str:
        return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(self._clock.to_wall_ms(cluster_ms) // 1000))
