"""Checks for memory growth: sends 200,000 messages through three nodes, and samples after every 20,000.

python -m benches.system.memory [--messages N] [--write benches/README.md]
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from benches.system.document import fill
from smtpraft.tools.bench import load
from smtpraft.tools.bench.cluster import BenchCluster, NodesTarget
from smtpraft.tools.bench.mail import SIZES
from smtpraft.tools.bench.processes import disk_mib, memory_mib

SESSIONS: Final = 30
STEPS: Final = 10


@dataclass(frozen=True, slots=True)
class Sample:
    """Each node's memory and disk use in MiB, after a number of messages have been delivered."""

    messages: int
    rate: float
    resident_mib: tuple[float, ...]
    anonymous_mib: tuple[float, ...]
    disk_mib: tuple[float, ...]


def watch(cluster: BenchCluster, messages: int, progress: Callable[[str], None]) -> list[Sample]:
    """Send `messages` to all nodes; return one sample from before, and one after each tenth."""
    target = NodesTarget(cluster, "all nodes")
    samples = [_sample(cluster, 0, 0.0)]
    for step in range(1, STEPS + 1):
        found = load.send_mail(target.ports(), target.recipient, SESSIONS, SIZES["4k"], messages=messages // STEPS)
        target.wait_delivered()
        samples.append(_sample(cluster, step * (messages // STEPS), found.rate))
        resident = ", ".join(f"{mib:.0f}" for mib in samples[-1].resident_mib)
        progress(f"{samples[-1].messages} messages: {resident} MiB, {samples[-1].rate:.0f}/s")
    return samples


def _sample(cluster: BenchCluster, messages: int, rate: float) -> Sample:
    pids = [node.process.pid for node in cluster.nodes if node.process is not None]
    sizes = [memory_mib(pid) for pid in pids]
    return Sample(
        messages,
        rate,
        tuple(resident for resident, _ in sizes),
        tuple(anonymous for _, anonymous in sizes),
        tuple(disk_mib(node.directory / "data") for node in cluster.nodes),
    )


def table(samples: list[Sample]) -> str:
    """Return the samples as Markdown."""
    lines = ["| messages | messages/s | resident | of it anonymous | on disk |", "|---|---|---|---|---|"]
    for sample in samples:
        cells = [
            " / ".join(f"{mib:.0f}" for mib in nodes)
            for nodes in (sample.resident_mib, sample.anonymous_mib, sample.disk_mib)
        ]
        rate = f"{sample.rate:.0f}" if sample.rate else ""
        lines.append(f"| {sample.messages} | {rate} | {' | '.join(cells)} |")
    return "MiB of each node:\n\n" + "\n".join(lines) + "\n"


def main() -> None:
    """Run the measurement and print its table."""
    parser = argparse.ArgumentParser(prog="python -m benches.system.memory", description=__doc__)
    parser.add_argument("--messages", type=int, default=200_000)
    parser.add_argument("--write", type=Path, metavar="PAGE", help="put the table into this page")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="smtpraft-memory-") as directory:
        cluster = BenchCluster(Path(directory) / "nodes", 1)
        try:
            cluster.begin()
            text = table(watch(cluster, arguments.messages, print))
            cluster.end()
        finally:
            cluster.kill()
    print(text)
    if arguments.write:
        fill(arguments.write, "memory", text)


if __name__ == "__main__":
    main()
