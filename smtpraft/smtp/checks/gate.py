"""The check that holds a complete message at the node's gate, so that it is signed with the keys in force."""

from functools import partial

from smtpraft.config import SmtpSettings
from smtpraft.smtp.checks.chain import PASS, SmtpCheck, Verdict, after_lookup
from smtpraft.smtp.gate import SessionGate
from smtpraft.smtp.services import Services
from smtpraft.smtp.state import Client, Transaction


class GateCheck(SmtpCheck):
    """Waits during a pause, and defers the message if the gate is closed. It runs first, and only under a document."""

    def __init__(self, settings: SmtpSettings, services: Services, gate: SessionGate) -> None:
        super().__init__(settings, services, None)
        self._gate = gate

    def rule(self, client: Client) -> str:
        return "cluster"

    def message(self, client: Client, envelope: Transaction) -> Verdict:
        if self._gate.is_open:
            return PASS
        return after_lookup(partial(self._gate.wait, is_message=True), self._verdict)

    def _verdict(self, _: None) -> str:
        return PASS if self._gate.is_open else self._gate.refusal()
