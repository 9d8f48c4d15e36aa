"""When a node without a majority defers mail, and when it turns new clients away."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from smtpraft.node.cluster_view import CUT_OFF_S, ClusterView
from smtpraft.settings.document.confirmation import QUORUM_GRACE_S

pytestmark = pytest.mark.virtual_time


async def test_clients_are_turned_away_only_well_after_their_mail_is_deferred() -> None:
    node: Any = SimpleNamespace(id="a", has_quorum=lambda: False, short_of_room=False)
    view = ClusterView(node)
    view.begin_grace_period()
    states = []
    for pause_s in (QUORUM_GRACE_S - 0.1, CUT_OFF_S - QUORUM_GRACE_S, 0.2):
        await asyncio.sleep(pause_s)
        states.append((view.is_ready(), view.is_cut_off()))
    assert states == [(True, False), (False, False), (False, True)]
    node.short_of_room = True
    assert not view.is_cut_off(), "the reply to MAIL names the disk"
    node.short_of_room, node.has_quorum = False, lambda: True
    assert (view.is_ready(), view.is_cut_off()) == (True, False)
