"""The exit statuses of `smtpraft member`. tests/fault/test_cluster_members.py has the refusals of a real cluster."""

from __future__ import annotations

import json

import pytest

from smtpraft.cli import main
from smtpraft.client.api import ApiClient, HttpResponse
from smtpraft.client.exits import Exit


@pytest.mark.parametrize("line", ["add mx4=10.0.0.4", "add 10.0.0.4:5001", "add =a:1", "replace mx4 10.0.0.4:port"])
def test_a_wrong_address_is_a_usage_error(line: str, nobody: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["member", *line.split(), "--endpoints", nobody]) == Exit.USAGE
    assert "cluster.peers" not in capsys.readouterr().err


@pytest.mark.parametrize(
    ("reason", "status"),
    [
        ("this leaves one copy of everything: its disk is one failure from loss (`force` insists)", Exit.FAILED),
        ("a:1 refuses: mx1 and mx4 do not have the same secret. Start it first", Exit.CONFIG),
        ("a:1 refuses: not a smtpraft node: b'220'. Name the address of its cluster.listen, not that", Exit.USAGE),
        ("mx4 was removed from this cluster with the data directory that it has: stop it", Exit.CONFIG),
        ("this leaves the cluster one failure from loss: of 3 voters then, 2 must be there, and mx3 is not", 75),
        ("mx4 has not caught up: it lags; it is promoted by itself once it has (`force` insists)", Exit.TEMPFAIL),
        ("another change of the members is under way; try again", Exit.TEMPFAIL),
        ("a reason from another release", Exit.TEMPFAIL),
    ],
)
def test_only_a_refusal_that_may_pass_is_temporary(
    reason: str, status: int, nobody: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    refusal = HttpResponse(nobody, 409, json.dumps({"error": reason}).encode())
    monkeypatch.setattr(ApiClient, "ask", lambda *_: refusal)
    assert main(["member", "remove", "mx4", "--endpoints", nobody]) == status
    assert ("--force" in capsys.readouterr().err) == ("force" in reason)
