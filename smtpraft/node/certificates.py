"""The `[tls]` certificates of a running node.

They are reloaded on SIGHUP, and also once a minute, because renewal tools often send no signal. If the files are
invalid, the node keeps its previous certificates and reports the problem in the log, the metrics and `smtpraft check
cert`.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import time
from collections.abc import Callable
from typing import Final

from smtpraft.config import ConfigError, TlsSettings
from smtpraft.tls.certificate import client_facing_name
from smtpraft.tls.certificates import Certificates, doubts, read_certificates

log = logging.getLogger(__name__)

CHECK_INTERVAL_S: Final = 60.0
FACTS_BYTES_MAX: Final = 8 * 1024  # responses between nodes must be small
NAMES_MAX: Final = 10  # names reported per certificate
PROBLEM_MAX: Final = 1000
RETRY_S: Final = 5.0  # the certificate and its key are replaced one after the other


class ServerCertificates:
    """The certificates that this node presents to SMTP clients."""

    def __init__(self, settings: TlsSettings, current: Certificates | None) -> None:
        self._settings = settings
        self._reading = asyncio.Lock()  # prevents a slow read from overwriting a newer result
        self.current = current
        self.problem = ""
        """The error from the last attempt to read the files, or "" if it succeeded."""

    def client_facing_name(self, hostname: str) -> str:
        """Return the server name that users should enter in their mail clients. `hostname` is this node's own name."""
        return client_facing_name(
            [name for each in self.current.shown for name in each.names] if self.current else [], hostname
        )

    def facts(self) -> dict[str, object]:
        """Return a size-limited summary of the certificates, for other nodes and the admin API."""
        room = FACTS_BYTES_MAX - len(self.problem[:PROBLEM_MAX].encode())
        summaries = []
        for each in self.current.shown if self.current is not None else ():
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
            summaries.append(fact)
        return {"certificates": summaries, "problem": self.problem[:PROBLEM_MAX]}

    async def reread(self, settings: TlsSettings) -> None:
        """Load the files that `settings` names, on a thread, and make them current.

        Raises:
            ConfigError: the files are invalid; the previous certificates stay in use.
        """
        async with self._reading:
            self._install(settings, await asyncio.to_thread(self._read, settings))

    async def watch(self, changed: Callable[[], None]) -> None:
        """Re-read the files periodically until cancelled. Calls `changed` when the certificates have changed."""
        while True:
            await asyncio.sleep(RETRY_S if self.problem else CHECK_INTERVAL_S)
            async with self._reading:
                before, problem = self.current, self.problem
                try:
                    self._install(self._settings, await asyncio.to_thread(self._read, self._settings))
                except ConfigError:
                    if self.problem != problem:
                        log.error("still using the previous certificates: %s", self.problem)
            if self.current != before:
                changed()

    def _read(self, settings: TlsSettings) -> Certificates | None:
        try:
            return read_certificates(settings, known=self.current)
        except ConfigError as error:
            self.problem = "; ".join(error.problems)
            raise

    def _install(self, settings: TlsSettings, found: Certificates | None) -> None:
        if found != self.current and found is not None:
            log.info("certificates changed fingerprints=%s", ",".join(each.fingerprint[:16] for each in found.shown))
            for doubt in doubts(found, time.time()):
                log.warning("%s", doubt)
        self._settings, self.current, self.problem = settings, found, ""
