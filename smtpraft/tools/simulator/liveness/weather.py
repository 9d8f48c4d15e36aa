"""Conditions that all machines share, and that no node can escape: slow disks, and narrow or distant links."""

from __future__ import annotations

from random import Random
from typing import Final

from smtpraft.tools.simulator.cluster import Cluster
from smtpraft.tools.simulator.timeline import MS

SYNCS_US: Final = (20 * MS, 80 * MS, 150 * MS, 200 * MS, 300 * MS)
BITS_PER_S: Final = (2_000_000, 10_000_000)
DISTANCES_US: Final = (10 * MS, 25 * MS)  # one way; the timeouts of a run suit that distance


def begin_weather(world: Cluster, random: Random) -> None:
    """Draw a weather, which lasts until `end_weather`."""
    disks, link = random.choice(("alike", "alike", "mixed", "fast")), random.choice(("narrow", "distant", "fast"))
    sync_us = random.choice(SYNCS_US)
    for host in world.hosts.values() if disks != "fast" else ():
        host.slow_disk_us = sync_us if disks == "alike" else random.choice(SYNCS_US)
    if link == "narrow":
        world.network.streams.line_bits_per_s = random.choice(BITS_PER_S)
    if link == "distant" or (link, disks) == ("fast", "fast"):
        world.network.distance_us = random.choice(DISTANCES_US)
    syncs_ms = [host.slow_disk_us // MS for host in world.hosts.values()]
    network = world.network
    world.fault(
        "-", "weather", f"syncs {syncs_ms} ms, {network.streams.line_bits_per_s} bit/s, {network.distance_us} us"
    )


def end_weather(world: Cluster) -> None:
    """Make all disks and links fast again."""
    world.network.streams.line_bits_per_s = world.network.distance_us = 0
    for host in world.hosts.values():
        host.slow_disk_us = 0
