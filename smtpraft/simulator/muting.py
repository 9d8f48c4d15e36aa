"""The fault `mute`: drops a follower's outgoing frames until its session ends, then has it propose before it knows.

Its commands land in the log right after the entry that ends their session, and it learns of both commits at once.
"""

from __future__ import annotations

from typing import Final

from smtpraft.simulator.cluster import Cluster
from smtpraft.simulator.host import Host
from smtpraft.simulator.timeline import MS, S
from smtpraft.simulator.workload import Workload

MUTE_US_MAX: Final = 4 * S
LOOK_US: Final = 10 * MS
WRITES: Final = 6
"""The number of writes after the mute; about one in six takes the fast path."""


class Muting:
    """Mutes one follower at a time."""

    def __init__(self, world: Cluster, workload: Workload) -> None:
        self._world = world
        self._workload = workload

    def mute(self) -> None:
        """Drop all frames from a follower that has a session. It still receives heartbeats, so it keeps its leader."""
        world = self._world
        host = world.random.choice(list(world.hosts.values()))
        process = host.process
        if world.network.cut or process is None or process.leads or not process.proposals.session:
            return
        until = world.timeline.now + MUTE_US_MAX
        world.network.separate([host.id], list(world.hosts), both_ways=False)
        self._workload.rest_until(until)  # So that a single append brings the follower up to date.
        world.timeline.after(LOOK_US, self._look, host, process.proposals.session, until)
        world.fault(host.id, "mute")

    def _look(self, host: Host, session: int, until: int) -> None:
        world = self._world
        if world.calm:
            return
        if session not in world.clocks.ended_sessions and world.timeline.now < until:
            world.timeline.after(LOOK_US, self._look, host, session, until)
            return
        world.network.mend(host.id)
        self._workload.rest_until(world.timeline.now)
        if host.process is not None:
            host.run(host.process, host.process.wires.look)  # Reconnect first: that empties the fast path.
        for _ in range(WRITES):
            if host.process is not None:
                self._workload.write(host, 3.0)
