"""The demo with real nodes, whose mail cannot leave."""

from __future__ import annotations

import json

import pytest

from smtpraft.cli import main
from smtpraft.tools.demo import run, sink

pytestmark = pytest.mark.slow


def test_mail_that_cannot_leave_is_reported_as_queued(monkeypatch: pytest.MonkeyPatch, capsys) -> None:
    monkeypatch.setattr(run, "start_sink", lambda port, arrived: sink.start_sink(0, arrived))  # not the route's port
    monkeypatch.setattr(run, "QUIET_S", 1.0)
    monkeypatch.setattr(run, "SETTLE_S", 1.0)
    assert main(["demo", "--nodes", "1", "--messages", "40", "-w", "json"]) == 1
    output, errors = capsys.readouterr()
    facts = json.loads(output)
    assert (facts["queued"], facts["lost"], facts["delivered"]) == (facts["acknowledged"], 0, 0)
    assert "Failed: acknowledged messages still queued" in errors
