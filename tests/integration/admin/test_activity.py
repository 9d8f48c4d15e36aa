"""The events of mail and of changes."""

from __future__ import annotations

import os
from pathlib import Path

import aiohttp

from smtpraft.admin.events.activity import TALLY_S, Activity, ActivityRequest
from smtpraft.admin.events.changes import CHANGES, FIELD
from smtpraft.admin.events.rates import Sample
from smtpraft.admin.openapi import all_handlers
from smtpraft.admin.troubles.condition import ServerOutage
from tests.rig.cluster.daemon import ask, daemon


def test_each_described_change_is_a_route_with_the_quoted_fields() -> None:
    posts = {each.path: each for group in all_handlers() for each in group.endpoints() if each.method == "POST"}
    for path, text in CHANGES.items():
        types = posts[path].types
        for name in FIELD.findall(text):
            assert name in types["return" if name == "changed" else "body"].__struct_fields__, path


async def test_a_change_is_recorded_with_its_author_unless_it_changed_nothing(tmp_path: Path) -> None:
    async with daemon(tmp_path) as (node, session):
        alias = {"name": "sales@example.org", "targets": ["ann@example.net"]}
        assert (await ask(session, "/v1/aliases/put", alias))[0] == 200
        assert (await ask(session, "/v1/queue/hold", {"all": True}))[1]["changed"] == 0
        assert (await ask(session, "/v1/users/delete", {"name": "nobody@example.org"}))[0] == 404
        socket = aiohttp.UnixConnector(str(tmp_path / node.config.admin.socket))
        async with aiohttp.ClientSession("http://localhost", connector=socket) as local:
            assert (await ask(local, "/v1/aliases/put", alias))[0] == 200
        assert [(each["text"], each["author"]) for each in (await ask(session, "/v1/changes"))[1]["events"]] == [
            ("Alias sales@example.org set", f"user {os.geteuid()}" if os.geteuid() else "root"),
            ("Alias sales@example.org set", "an operator at 127.0.0.1"),
        ]
        assert await ask(session, "/v1/activity") == (200, {"events": []})


async def test_deferrals_are_tallied_and_an_outage_has_one_beginning_and_one_end() -> None:
    times = [0.0]
    activity = Activity(None, "a", lambda: times[-1])  # type: ignore[arg-type]  # no member is asked
    for now, deferred in ((0, 1), (1, 3), (2, 3), (TALLY_S, 4)):
        times.append(now)
        activity.observe_counts(Sample(0, 0, 0, (), (), deferred))
        activity.observe_outages([ServerOutage("store", "store", "421 no", 1)] if now < TALLY_S else [])
    assert [event.text for event in (await activity.own(ActivityRequest(changes=False))).events] == [
        "store no longer holds up mail",
        "1 delivery was deferred",
        "store takes no mail: 421 no",
        "3 deliveries were deferred",
    ]
