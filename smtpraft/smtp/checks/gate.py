"""The check that holds a complete message at the node's gate, so that it is signed with the keys in force."""

from __future__ import annotations

from smtpraft.config import SmtpSettings
from smtpraft.smtp.checks.chain import PASS, SmtpCheck, Verdict, after_lookup
from smtpraft.smtp.gate import NOT_CURRENT, SessionGate
from smtpraft.smtp.services import Services
from smtpraft.smtp.state import Client, Transaction


class GateCheck(SmtpCheck):
    """Waits during a pause, and defers the message if the gate is closed. It runs first, while the gate is in use."""

    def __init__(self, settings: SmtpSettings, services: Services, gate: SessionGate) -> None:
        super().__init__(settings, services, None)
        self._gate = gate

    def rule(self, client: Client) -> str:
        return "cluster"

    def message(self, client: Client, envelope: Transaction) -> Verdict:
        return after_lookup(self._gate.wait, self._verdict) if self._gate.is_paused else self._verdict(None)

    def _verdict(self, _: None) -> str:
        return PASS if self._gate.is_open else NOT_CURRENT
