"""`smtpraft check quorum --wait`."""

from __future__ import annotations

from argparse import Namespace

import pytest

from smtpraft.admin.client.api import ApiClient
from smtpraft.cli.checks import plugins


def test_it_waits_for_readiness_which_is_no_part_of_the_verdict(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = {"voters": ["a"], "term": 1, "has_quorum": True, "leader_id": "a"}
    ready = {"id": "a", "state": "up", "voter": True}
    unready = {**ready, "not_ready": ["filters"]}
    answers = [unready, unready, ready, unready]
    monkeypatch.setattr(plugins, "_get", lambda *_: {"cluster": cluster, "nodes": [answers.pop(0)]})
    monkeypatch.setattr(plugins, "_POLL_S", 0)
    assert plugins.check(ApiClient([]), Namespace(what="quorum", wait=600, format="json")) == 0
    assert not answers
