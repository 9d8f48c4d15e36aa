"""One fault at a time in a cluster that is well, and how soon the cluster must be over it.

L9   A killed leader has a successor before any election timeout ends, in the very next term. Three or more survivors
     may split the vote, if a request is slower than another's round trip: then one election timeout more is allowed.
L10  A firewall that resets one follower's connections to the leader costs no election.
L11  A follower that is cut off from the leader alone commits again within `BROKEN_LINK_S`.
L12  A leader that is far from all others hands over, once.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from smtpraft.cluster.membership import placement
from smtpraft.consensus import Role
from smtpraft.simulator.cluster import Cluster
from smtpraft.simulator.host import Host
from smtpraft.simulator.timeline import MS, S
from smtpraft.simulator.violation import Violation
from smtpraft.simulator.workload import Workload

ELECTION_US: Final = 30 * MS  # some round trips and syncs of a calm day
BROKEN_LINK_S: Final = 3
FAR_US: Final = 25 * MS
SURVEYS_US: Final = int((placement.SURVEYS + 1) * placement.SURVEY_EVERY_S * S)


class Drills:
    """The drills of one cluster. Each raises Violation if its rule does not hold."""

    def __init__(self, world: Cluster, workload: Workload) -> None:
        self._world = world
        self._workload = workload

    def run(self) -> None:
        """Hold all drills, if all machines are voters and one of them can be spared."""
        world = self._world
        up = {host.id for host in world.hosts.values() if host.process is not None}
        if len(up) < 3 or up != set(world.members().voters):
            return
        if not world.plan.lease_reads:  # A promise to the leader is kept to its end.
            self._kill_leader()
        self._break_link()
        self._move_leader_away()

    def _kill_leader(self) -> None:
        world = self._world
        term, leader = self._leader()
        leader.paused_until = world.timeline.now + ELECTION_US
        self._wait(ELECTION_US // 2)  # What it has sent arrives before its resets do.
        leader.crash("crash", power=False, back_us=1 * S)
        for host in world.hosts.values():
            if host.process is not None:
                host.run(host.process, host.process.wires.look)  # All at once, so that their requests cross.
        self._wait(ELECTION_US)
        if self._is_split(term + 1):
            term += 1
            self._wait(2 * world.plan.election_ticks * world.plan.tick_us + ELECTION_US)
        if [led for led, _ in self._leaders()] != [term + 1]:
            raise Violation("L9", f"{leader.id} was killed, and nobody leads term {term + 1}")
        self._wait(3 * S)

    def _is_split(self, term: int) -> bool:
        """True if nobody leads, and several of more than two survivors stand for election in `term`."""
        cores = [host.process.core for host in self._world.hosts.values() if host.process is not None]
        standing = [core for core in cores if core.role is Role.CANDIDATE and core.term == term]
        return len(cores) > 2 and len(standing) > 1 and not self._leaders()

    def _break_link(self) -> None:
        world = self._world
        term, leader = self._leader()
        follower = world.random.choice([host for host in world.hosts.values() if host is not leader])
        world.network.separate([leader.id], [follower.id])
        world.fault(follower.id, "drills", f"cut off from {leader.id}")
        write = self._workload.write(follower, 2 * BROKEN_LINK_S)
        self._wait(1 * S)
        if self._leaders() != [(term, leader)]:
            raise Violation("L10", f"{leader.id} has lost its place to a reset at {follower.id}")
        assert follower.process is not None
        if not self._wait((BROKEN_LINK_S - 1) * S, follower.process.contact.has_quorum):
            raise Violation("L11", f"{follower.id} reaches all but {leader.id}, and has no leader")
        self._wait(BROKEN_LINK_S * S)
        if write.outcome != "done" or self._leader()[0] != term + 1:
            raise Violation("L11", f"a write at {follower.id} is {write.outcome} in term {self._leader()[0]}")
        world.network.heal()

    def _move_leader_away(self) -> None:
        term, leader = self._leader()
        self._world.network.late_us[leader.id] = FAR_US
        self._world.fault(leader.id, "drills", "far away")
        self._wait(2 * SURVEYS_US)
        now, successor = self._leader()
        if successor is leader or now != term + 1:
            raise Violation("L12", f"{leader.id} of term {term} is far away, and {successor.id} leads term {now}")

    def _leaders(self) -> list[tuple[int, Host]]:
        return [
            (host.process.core.term, host)
            for host in self._world.hosts.values()
            if host.process is not None and host.process.core.role is Role.LEADER
        ]

    def _leader(self) -> tuple[int, Host]:
        if not (leaders := self._leaders()):
            raise Violation("L1", "a cluster that is well has no leader")
        return max(leaders, key=lambda pair: pair[0])

    def _wait(self, duration_us: int, stop: Callable[[], bool] | None = None) -> bool:
        timeline = self._world.timeline
        return timeline.run_until(timeline.now + duration_us, stop=stop)
