"""One node's facts for operators, from its moving parts."""

from __future__ import annotations

from smtpraft.cluster.base.status import NodeStatus, PeerStatus
from smtpraft.cluster.replication.driver import Driver
from smtpraft.consensus import Role
from smtpraft.types import node_order


def node_status(driver: Driver, lease_expires_in_s: float, has_quorum: bool) -> NodeStatus:
    """Return the facts for operators."""
    core, entries = driver.core, driver.entries
    progress = core.status().progress
    leading = core.role is Role.LEADER
    beats, usual_s = driver.heartbeats, driver.membership.distances.usual_s
    traffic = driver.transport.traffic()
    peers = []
    for peer in (member.peer for member in driver.membership.roster.members.values() if member.id != driver.id):
        row = progress.get(peer.id) if leading else None
        round_trip_s = (beats.round_trip_s.get if leading else usual_s)(peer.id)
        peers.append(
            PeerStatus(
                id=peer.id,
                address=f"{peer.host}:{peer.port}",
                reachable=driver.transport.connected(peer.id),
                match_index=row.match_index if row else None,
                next_index=row.next_index if row else None,
                state=str(row.state.value) if row else None,
                applied_index=beats.applied.get(peer.id) if leading else None,
                round_trip_ms=round(round_trip_s * 1000, 3) if round_trip_s is not None else None,
                disk_lag_ms=beats.disk_lag_ms.get(peer.id) if leading else None,
                disk_full=peer.id in beats.short_of_room if leading else None,
                snapshot=driver.snapshots.sender.progress(peer.id),
                encrypted=traffic[peer.id].encrypted if peer.id in traffic else None,
            )
        )
    first, last = entries.first_index, entries.last_index
    return NodeStatus(
        node_id=driver.id,
        cluster_id=driver.options.cluster_id.hex(),
        role=core.role.value,
        term=core.term,
        leader_id=core.leader_id or None,
        last_index=last,
        commit_index=core.commit_index,
        applied_index=driver.applier.applied_index,
        durable_index=driver.durable_index,
        first_index=first,
        voters=core.conf_state.voters,
        peers=tuple(peers),
        lease_held=lease_expires_in_s > 0,
        lease_expires_in_ms=int(lease_expires_in_s * 1000),
        has_quorum=has_quorum,
        disk=driver.disk.state.value,
        abstains=core.abstains,
        snapshot=driver.snapshots.receiver.progress(),
        nodes_up=tuple(sorted(beats.sessions, key=node_order)),
        proposals_pending=len(driver.proposals),
        proposals_pending_bytes=driver.proposals.pending_bytes,
        election=driver.options.election,
        elections_started=driver.elections_started,
        leader_changes=driver.leader_changes,
        leader_lost=driver.contact.leader_lost,
        log_bytes=entries.size_bytes(first, last) if last >= first else 0,
        log_cached_bytes=entries.cached_bytes,
        level=driver.membership.leader_duties.known.level.cluster,
        level_waits_for=driver.membership.leader_duties.known.waits_for,
    )
