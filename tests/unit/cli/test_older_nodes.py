"""What `smtpraft status` says of a node that does not judge the cluster itself."""

from __future__ import annotations

from smtpraft.cli import status
from smtpraft.client.api import ApiClient, Json


def test_status_explains_a_node_that_reports_no_troubles_from_its_row(nobody: str) -> None:
    facts: Json = {
        "node_id": "a",
        "voters": ["a", "b"],
        "peers": {"b": {"reachable": False}},
        "totals": {"poison": 2},
        "settings_differences": [{"setting": "x", "text": "x differs"}],
    }
    advice = "`smtpraft queue list` shows why, `smtpraft queue release ID` tries again"
    found = [(nobody, facts)]
    assert list(status._trouble_lines(found, status._overviews(ApiClient([nobody]), found))) == [
        "smtpraft: a has no majority, and accepts no mail: it needs 2 of 2 voters, and cannot reach b",
        f"smtpraft: messages held as poison: 2; {advice}",
        "smtpraft: x differs",
        "smtpraft: make these settings equal on all nodes, then run `smtpraft reload` there",
    ]
