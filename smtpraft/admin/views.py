"""The JSON that the admin API answers with: values in, plain objects out."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from smtpraft._version import __version__
from smtpraft.cluster.base.status import NodeStatus, PeerStatus

QUEUE_STATES = ("queued", "deferred", "held")

JsonObject = dict[str, Any]


def status_view(
    status: NodeStatus,
    counts: dict[str, int],
    digest: tuple[str, int],
    compiled: bool,
    compiled_parts: Mapping[str, bool],
) -> JsonObject:
    """Return what `GET /v1/status` says. `digest` is of the state at `digest_index`."""
    digest_value, digest_index = digest
    return {
        "node_id": status.node_id,
        "cluster_id": status.cluster_id,
        "version": __version__,
        "compiled": compiled,
        "compiled_parts": dict(compiled_parts),
        "role": status.role,
        "term": status.term,
        "leader_id": status.leader_id or None,
        "has_quorum": status.has_quorum,
        "abstains": status.abstains,
        "receiving_snapshot": _progress_view(status.snapshot),
        "disk": status.disk,
        "election": status.election,
        "first_index": status.first_index,
        "last_index": status.last_index,
        "durable_index": status.durable_index,
        "commit_index": status.commit_index,
        "applied_index": status.applied_index,
        "digest": digest_value,
        "digest_index": digest_index,
        "voters": list(status.voters),
        "nodes_up": list(status.nodes_up),
        "level": status.level,
        "level_waits_for": list(status.level_waits_for),
        "peers": {peer.id: _peer_view(peer) for peer in status.peers},
        "queue": {state: counts.get(state, 0) for state in QUEUE_STATES},
        "totals": {name: count for name, count in counts.items() if name not in QUEUE_STATES},
        "lease": {"held": status.lease_held, "expires_ms": status.lease_expires_in_ms},
        "proposals_pending": status.proposals_pending,
        "elections_started": status.elections_started,
        "leader_changes": status.leader_changes,
    }


def _peer_view(peer: PeerStatus) -> JsonObject:
    return {
        "address": peer.address,
        "reachable": peer.reachable,
        "encrypted": peer.encrypted,
        "match_index": peer.match_index,
        "next_index": peer.next_index,
        "state": peer.state,
        "applied_index": peer.applied_index,
        "round_trip_ms": peer.round_trip_ms,
        "disk_lag_ms": peer.disk_lag_ms,
        "disk_full": peer.disk_full,
        "sending_snapshot": _progress_view(peer.snapshot),
    }


def _progress_view(progress: tuple[int, int] | None) -> JsonObject | None:
    if progress is None:
        return None
    done, size = progress
    return {"bytes": done, "of_bytes": size, "percent": done * 100 // size if size else 100}
