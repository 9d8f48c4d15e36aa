"""What `smtpraft status` says of a node up to release 0.2.0, whose troubles are incomplete or absent.

Nothing is added here: a new trouble is a rule in `admin/troubles/rules.py`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from smtpraft.admin.client.api import Json

MAIL_TROUBLES: Final = ("store", "relay", "filter", "ageing", "certificate", "suspended", "history")
"""The kinds of its own troubles that no notice covers."""


def is_older(troubles: Mapping[str, object]) -> bool:
    """True if `troubles`, an answer of `/v1/troubles` or {}, is not that of a current node."""
    return "node_id" not in troubles


def membership_notice(facts: Json) -> str:
    """Return why a node has no leader or no majority, or "" if it has both. `facts` is its `/v1/status`."""
    node, voters, peers = facts.get("node_id"), facts.get("voters"), facts.get("peers")
    if facts.get("has_quorum") or not isinstance(voters, list) or not isinstance(peers, dict):
        return ""
    if not voters and not facts.get("leader_id"):
        if peers:
            return (
                f"{node} has a new data directory, and waits until {', '.join(peers)} start a cluster with it; if the "
                f"cluster exists, run `smtpraft member replace {node}` on a member"
            )
        return (
            f"{node} waits to join; on a member, run `smtpraft member add {node}=HOST:PORT`, or "
            f"`smtpraft member replace {node}` if it has lost its disk"
        )
    reached = {node, *(peer for peer, known in peers.items() if isinstance(known, dict) and known.get("reachable"))}
    missing = [str(voter) for voter in voters if voter not in reached]
    if voters and 2 * len(missing) >= len(voters):
        return (
            f"{node} has no majority, and accepts no mail: it needs {len(voters) // 2 + 1} of {len(voters)} voters, "
            f"and cannot reach {', '.join(missing)}"
        )
    return "" if facts.get("leader_id") else f"{node} reaches a majority, but knows no leader yet"


def cluster_notices(found: list[Json]) -> list[str]:
    """Return the number of poison messages and each setting that differs, as the first node to report them does."""
    notices = []
    for facts in found:
        totals = facts.get("totals")
        if isinstance(totals, dict) and isinstance(count := totals.get("poison"), int) and count:
            advice = "`smtpraft queue list` shows why, `smtpraft queue release ID` tries again"
            notices.append(f"messages held as poison: {count}; {advice}")
            break
    texts: dict[object, object] = {}
    for facts in found:
        differences = facts.get("settings_differences")
        for difference in differences if isinstance(differences, list) else ():
            if isinstance(difference, dict):
                texts.setdefault(difference.get("setting"), difference.get("text"))
    if texts:
        notices += [
            *map(str, texts.values()),
            "make these settings equal on all nodes, then run `smtpraft reload` there",
        ]
    return notices
