"""Simulates machines that lose their data directory, and the operator who replaces them in the cluster.

As in the real handshake (`cluster.network.handshake`), a node that lost its directory counts as a different node, even
under the same name. The operator does what `smtpraft member replace` does: the lost directory is removed from the
membership, and the new one is added as a learner and promoted once it has caught up (`changes` and `leader_duties` in
`cluster.membership`).
"""

from __future__ import annotations

from functools import partial
from typing import Final

from smtpraft.consensus import Role
from smtpraft.simulator.cluster import Cluster
from smtpraft.simulator.host import Host
from smtpraft.simulator.process import Process
from smtpraft.simulator.timeline import MS

LOOK_EVERY_US: Final = 500 * MS


class Wipes:
    """Wipes the disks of one cluster's nodes, and has the wiped nodes replaced."""

    def __init__(self, world: Cluster) -> None:
        self._world = world

    def wipe(self) -> None:
        """Wipe a random voter's data, if a healthy majority remains and the previously wiped node votes again."""
        world = self._world
        leader = self._leader()
        if leader is None or world.plan.has("membership") or any(host.replaced for host in world.hosts.values()):
            return
        voters = leader.core.conf_state.voters
        hurt = sum(host.damaged or host.refused for host in world.hosts.values())
        if not leader.roster.founded or 2 * (hurt + 1) >= len(voters):
            return
        host = world.random.choice([world.hosts[node] for node in voters])
        if host.process is None or host.damaged:
            return
        host.wipe()
        world.timeline.after(world.random.randrange(2 * LOOK_EVERY_US), self._replace, host)

    def _leader(self) -> Process | None:
        leaders = [
            host.process
            for host in self._world.hosts.values()
            if host.process is not None and host.process.core.role is Role.LEADER
        ]
        return max(leaders, key=lambda process: process.core.term, default=None)

    def _replace(self, host: Host) -> None:
        """Act as the operator: keep sending the needed member command to another node until `host` is a voter again."""
        leader, random = self._leader(), self._world.random
        if leader is not None and leader.host is not host and leader.roster.founded:
            known = leader.roster.members.get(host.id)
            if host.id in leader.core.conf_state.voters and known == host.member:
                host.replaced = False
                return
            others = [other for other in self._world.hosts.values() if other is not host and other.process is not None]
            asked = random.choice(others).process
            assert asked is not None
            if known is None:
                command = partial(asked.command, "add", members=[f"{host.id}={host.member.address}"])
            else:
                command = partial(asked.command, "replace", node=host.id)
            if known != host.member:
                asked.host.enter(asked.loop, command)
        self._world.timeline.after(LOOK_EVERY_US, self._replace, host)
