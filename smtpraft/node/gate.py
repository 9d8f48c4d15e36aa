"""Stops a node's mail while its settings may be out of date.

    OPEN  ── close ──▶  PAUSED  ── after PAUSE_S ──▶  CLOSED

An ordinary change closes the gate for a moment, so a closing begins as a pause: clients wait, and the node stays ready.
No delivery begins in either state.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from smtpraft.smtp.gate import GateState

log = logging.getLogger(__name__)

PAUSE_S: Final = 5.0  # clients wait five minutes for the reply to MAIL (RFC 5321 §4.5.3.2.2), libraries often 10 s


class MailGate:
    """The gate of one node. It is open at first. Call its methods on the loop; repeating a call has no effect."""

    def __init__(self, on_change: Callable[[], None] = lambda: None) -> None:
        self.state = GateState.OPEN
        self.reason = ""
        """Why the gate is not open. It may name files, so it is for operators only."""
        self.gives_mail_away = False
        self.has_document = False
        self._on_change = on_change
        self._timer: asyncio.TimerHandle | None = None

    @property
    def is_open(self) -> bool:
        """True if the node may accept and deliver mail."""
        return self.state is GateState.OPEN

    def close(self, reason: str, *, gives_mail_away: bool = False) -> None:
        """Stop mail. With `gives_mail_away` there is no pause, and other nodes deliver this node's mail until `open`."""
        self.reason = reason
        if gives_mail_away and not self.gives_mail_away:
            self.gives_mail_away = True
            self._end_pause()
        elif self.is_open:
            self._timer = asyncio.get_running_loop().call_later(PAUSE_S, self._end_pause)
            self._enter(GateState.PAUSED)

    def open(self) -> None:
        """Let mail pass. Apply the new settings first."""
        if self.state is GateState.CLOSED:
            log.info("mail resumed")
        if not self.is_open:
            self.reason, self.gives_mail_away = "", False
            self._enter(GateState.OPEN)

    def use_document(self, has_document: bool) -> None:
        """Say whether the settings come from the cluster's document. If so, open sessions follow each change."""
        if has_document != self.has_document:
            self.has_document = has_document
            self._on_change()

    def _end_pause(self) -> None:
        log.warning("mail stopped gives_mail_away=%s reason=%r", str(self.gives_mail_away).lower(), self.reason)
        self._enter(GateState.CLOSED)

    def _enter(self, state: GateState) -> None:
        if state is not GateState.PAUSED and self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self.state = state
        self._on_change()
