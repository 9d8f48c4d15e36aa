"""Stops a node's mail while its settings may be out of date.

    OPEN  ── close ──▶  PAUSED  ── after PAUSE_S ──▶  CLOSED

An ordinary change closes the gate for a moment, so a closing begins as a pause: clients wait, and the node stays ready.
No delivery begins in either state. `smtp.gate` has the effect on sessions, and `control.reassignment` gives mail away.

If the node stalls, its workers close the gate themselves when the confirmation expires. If the node has lost the
majority or its disk is full, it refuses MAIL at once, without making the client wait.

A node that runs from files also uses the gate, if it has a cluster secret: someone might run `config adopt` while it is
away. The gate closes at startup and after 3 s without a majority, until the next confirmation.

An SMTP session picks up the newest settings at each MAIL. If settings change during a transaction, any 5xx reply
becomes `451`. The message is signed with the keys in force at its final dot. When a route, password or TLS setting
changes, the node opens new outgoing connections.
"""

import asyncio
import logging
import math
from collections.abc import Callable

from msgspec.structs import replace

from smtpraft.cluster.base.clock import passed_s
from smtpraft.smtp.gate import PAUSE_S, GateState, GateView

log = logging.getLogger("smtpraft.node.gate")


class MailGate:
    """The gate of one node. It is open at first. Repeating a call has no effect."""

    def __init__(self, clock: Callable[[], float] = passed_s) -> None:
        self.view = GateView()
        self._open_until = self.view.open_until
        self.reason = ""
        """Why the gate was closed. It may name files, so it is for operators only."""
        self.gives_mail_away = False
        self.has_opened = True
        """False from a closing before `start` until `open`: no mail has passed under the node's present settings."""
        self._clock = clock
        self._subscribers: list[Callable[[], None]] = []
        self._has_started = False
        self._can_commit = True
        self._timer: asyncio.TimerHandle | None = None

    @property
    def is_open(self) -> bool:
        """True if the node may accept and deliver mail."""
        return self._clock() < self._open_until

    @property
    def is_unconfirmed(self) -> bool:
        """True at the start, and after a pause in vain, while the node does not know whether it has a document."""
        return (not self.has_opened or self.view.state is GateState.CLOSED) and not self.lacks_document

    @property
    def lacks_document(self) -> bool:
        """True if the cluster's document keeps the gate closed, for longer than a pause."""
        return self.view.state is GateState.CLOSED and (self.view.has_document or self.gives_mail_away)

    def subscribe(self, changed: Callable[[], None]) -> None:
        """Call `changed` now, and after each change."""
        self._subscribers.append(changed)
        changed()

    def start(self) -> None:
        """Let the time of a pause run. Call it when clients can connect."""
        self._has_started = True
        self._use(self.view)

    def follow_node(self, *, can_commit: bool) -> None:
        """Say whether the node has a majority and disk space. A pause counts from when it has both again."""
        if can_commit != self._can_commit:
            self._can_commit = can_commit
            self._use(self.view)

    def close(self, reason: str, *, gives_mail_away: bool = False) -> None:
        """Stop mail. With `gives_mail_away` there is no pause, and others deliver this node's mail until `open`."""
        self.reason = reason
        self.has_opened &= self._has_started
        if gives_mail_away and not self.gives_mail_away:
            self.gives_mail_away = True
            self._end_pause()
        elif self.view.state is GateState.OPEN:
            self._use(replace(self.view, state=GateState.PAUSED))

    def open(self) -> None:
        """Let mail pass. Apply the new settings first."""
        if self.lacks_document:
            log.info("mail resumed")
        if self.view.state is not GateState.OPEN:
            self.reason, self.gives_mail_away, self.has_opened = "", False, True
            self._use(replace(self.view, state=GateState.OPEN))

    def use_document(self, has_document: bool) -> None:
        """Say whether the settings come from the cluster's document. If so, open sessions follow each change."""
        if has_document != self.view.has_document:
            valid_until = self.view.valid_until if has_document else math.inf
            self._use(GateView(self.view.state, has_document, valid_until))

    def valid_for(self, seconds: float) -> None:
        """Under a document, pause mail after `seconds` unless this is called again, even if the node stands still."""
        self._use(replace(self.view, valid_until=self._clock() + seconds))

    def _end_pause(self) -> None:
        self._use(replace(self.view, state=GateState.CLOSED))
        if self.lacks_document:
            log.warning("mail stopped gives_mail_away=%s reason=%r", str(self.gives_mail_away).lower(), self.reason)

    def _use(self, view: GateView) -> None:
        self.view = view
        self._open_until = view.open_until
        is_timed = view.state is GateState.PAUSED and self._has_started and self._can_commit
        if not is_timed and self._timer is not None:
            self._timer.cancel()
            self._timer = None
        elif is_timed and self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(PAUSE_S, self._end_pause)
        for changed in self._subscribers:
            changed()
