"""The certificates of `[tls]` while a node runs: read again by SIGHUP, and once a minute, for renewal tools forget it.

What cannot be used changes nothing: clients are shown what they were shown before, and the problem appears in the
log, the metrics and `smtpraft check cert`.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import time
from collections.abc import Callable
from typing import Final

from smtpraft.config import ConfigError, TlsSettings
from smtpraft.tls.certificate import name_for_people
from smtpraft.tls.certificates import Certificates, doubts, read_certificates

log = logging.getLogger(__name__)

LOOK_S: Final = 60.0
FACTS_BYTES_MAX: Final = 8 * 1024  # nodes exchange small answers only
NAMES_MAX: Final = 10  # of one certificate, in an answer
PROBLEM_MAX: Final = 1000
AGAIN_S: Final = 5.0  # the certificate and its key are replaced one after the other


class ShownCertificates:
    """What clients of this node are shown."""

    def __init__(self, settings: TlsSettings, now: Certificates | None) -> None:
        self._settings = settings
        self._reading = asyncio.Lock()  # or an older reading could replace a newer one
        self.now = now
        self.problem = ""
        """Why the files cannot be used as they are."""

    def name_for_people(self, hostname: str) -> str:
        """Return the server name for mail programs; `hostname` is that of this node."""
        return name_for_people([name for each in self.now.shown for name in each.names] if self.now else [], hostname)

    def facts(self) -> dict[str, object]:
        """Return what other nodes and operators are told."""
        room = FACTS_BYTES_MAX - len(self.problem[:PROBLEM_MAX].encode())
        told = []
        for each in self.now.shown if self.now is not None else ():
            names = sorted({name.lower() for name in each.names})
            fact = {
                "names": names[:NAMES_MAX],
                "names_digest": hashlib.sha256("\n".join(names).encode()).hexdigest()[:16],
                "key": each.kind,
                "fingerprint": each.fingerprint,
                "key_hash": each.key_hash,
                "since": each.since,
                "until": each.until,
            }
            room -= len(repr(fact).encode())
            if room < 0:
                break
            told.append(fact)
        return {"certificates": told, "problem": self.problem[:PROBLEM_MAX]}

    async def reread(self, settings: TlsSettings) -> None:
        """Take the files that `settings` name. They are read on a thread.

        Raises:
            ConfigError: they cannot be used; nothing has changed.
        """
        async with self._reading:
            self._take(settings, await asyncio.to_thread(self._read, settings))

    async def keep(self, changed: Callable[[], None]) -> None:
        """Look at the files now and then, for ever; `changed` is called when clients are to be shown others."""
        while True:
            await asyncio.sleep(AGAIN_S if self.problem else LOOK_S)
            async with self._reading:
                before, problem = self.now, self.problem
                try:
                    self._take(self._settings, await asyncio.to_thread(self._read, self._settings))
                except ConfigError:
                    if self.problem != problem:
                        log.error("clients are shown the certificates of before: %s", self.problem)
            if self.now != before:
                changed()

    def _read(self, settings: TlsSettings) -> Certificates | None:
        try:
            return read_certificates(settings, known=self.now)
        except ConfigError as error:
            self.problem = "; ".join(error.problems)
            raise

    def _take(self, settings: TlsSettings, found: Certificates | None) -> None:
        if found != self.now and found is not None:
            log.info("certificates changed fingerprints=%s", ",".join(each.fingerprint[:16] for each in found.shown))
            for doubt in doubts(found, time.time()):
                log.warning("%s", doubt)
        self._settings, self.now, self.problem = settings, found, ""
