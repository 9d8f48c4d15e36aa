"""`smtpraft check cert` compares what the nodes show to mail clients."""

from __future__ import annotations

from argparse import Namespace
from typing import Any

import pytest

from smtpraft.cli.checks import CheckLevel, check_smtp_certificates

DAY = 86_400
NOW = 1_000 * DAY
LIMITS = Namespace(warning_days=21, critical_days=7)


def shown(name: str = "mail.example", *, since: int = 0, days: int = 60, key: str = "RSA") -> dict[str, Any]:
    fingerprint = f"{name} {key} {since}"
    facts = {"names": [name], "names_digest": name, "key": key, "fingerprint": fingerprint}
    return facts | {"since": since, "until": NOW + days * DAY}


def node(name: str, *certificates: dict[str, Any], answers: bool = True, problem: str = "") -> dict[str, Any]:
    return {"id": name, "answers": answers, "certificates": list(certificates), "problem": problem}


@pytest.mark.parametrize(
    ("nodes", "level", "said"),
    [
        ([node("a", shown()), node("b", shown())], CheckLevel.OK, "2 nodes"),
        ([node("a", shown("a.example")), node("b", shown("b.example", since=5))], CheckLevel.OK, "2 nodes"),
        ([node("a", shown(), shown(key="EC", since=5)), node("b", shown())], CheckLevel.OK, "2 nodes"),
        ([node("a", shown(since=5)), node("b", shown())], CheckLevel.CRITICAL, "b shows an older certificate"),
        ([node("a", shown()), node("b")], CheckLevel.CRITICAL, "b has no certificate"),
        ([node("a", shown(), problem="gone")], CheckLevel.CRITICAL, "a cannot load its files: gone"),
        ([node("a", shown()), node("b", answers=False)], CheckLevel.WARNING, "b does not answer"),
        ([node("a", shown(days=20))], CheckLevel.WARNING, "for 20 more days"),
        ([node("a", shown(days=6))], CheckLevel.CRITICAL, "for 6 more days"),
        ([node("a", shown(days=-1))], CheckLevel.CRITICAL, "that has expired"),
        ([node("a"), node("b")], CheckLevel.UNKNOWN, "tls.cert_file is not set"),
    ],
)
def test_what_the_nodes_show_is_judged(nodes: list[dict[str, Any]], level: CheckLevel, said: str) -> None:
    found, text, _ = check_smtp_certificates(nodes, NOW, LIMITS)
    assert (found, said in text) == (level, True), text
