"""A cluster that loses its leader elects another, even if the disks of all survivors count as slow."""

from __future__ import annotations

from itertools import chain, repeat

from smtpraft.cluster.upkeep.disk_health import DiskState
from smtpraft.consensus import Role
from smtpraft.tools.simulator.timeline import MS, S


def run(world, duration_us):
    world.timeline.run_until(world.timeline.now + duration_us)


def stall(world, hosts, *, then_us):
    """Hold up one write on each host for 400 ms, as shared storage may. Each later write takes `then_us`."""
    for host in hosts:
        host.disk_latency_us = chain([400 * MS], repeat(then_us)).__next__
        host.run(host.process, host.process.disk._probe)
    run(world, 400 * MS)


def has_leader(hosts):
    return any(host.process.core.role is Role.LEADER for host in hosts)


def test_a_past_stall_delays_the_election_by_no_more_than_three_timeouts(calm):
    world, leader, followers = calm()
    stall(world, followers, then_us=1 * MS)
    run(world, 300 * MS)
    leader.crash("crash", power=False, back_us=10 * S)
    for host in followers:
        host.run(host.process, host.process.wires.look)
    run(world, 450 * MS)
    assert {host.process.disk.state for host in followers} == {DiskState.SLOW}
    assert has_leader(followers)


def test_followers_with_slow_disks_replace_a_silent_leader(calm):
    world, leader, followers = calm()
    stall(world, followers, then_us=80 * MS)
    leader.paused_until = world.timeline.now + 10 * S
    run(world, 2 * S)
    assert not has_leader(followers), "they wait 15 election timeouts for a node with a better disk"
    run(world, 2 * S)
    assert {host.process.disk.state for host in followers} == {DiskState.SLOW}
    assert has_leader(followers)
