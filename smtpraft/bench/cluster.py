"""A cluster of `smtpraft serve` processes for benchmarks, and the choice of nodes that receive the load."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

from smtpraft.bench.processes import cpu_seconds, process_tree, wait_idle
from smtpraft.bench.suite import BenchFailed
from smtpraft.client.api import ApiClient, Json
from smtpraft.demo.nodes import DemoCluster, DemoNode

DELIVERY_TIMEOUT_S: Final = 120.0
RELAY_DOMAIN: Final = "relay.example"
DISCARD_DOMAIN: Final = "discard.example"
ELECTION_MAX_MS: Final = 300.0  # the default: an election starts 150 to 300 ms after the leader's last message


class BenchCluster(DemoCluster):
    """The demo cluster, with the default segment size and longer retry delays in place of the demo's.

    Mail to `relay.example` goes to `sink_port` over SMTP, all other mail to `discard:`.
    """

    def __init__(
        self, directory: Path, sink_port: int, count: int = 3, environ: Mapping[str, str] | None = None
    ) -> None:
        """`environ` adds environment variables for the nodes: further settings, or `SMTPRAFT_PURE`."""
        directory.mkdir(exist_ok=True)
        super().__init__(directory, count, sink_port)
        self._environ |= {
            "SMTPRAFT_CLUSTER__SEGMENT_BYTES": str(64 << 20),
            "SMTPRAFT_DELIVERY__ROUTES": f"{RELAY_DOMAIN}=smtp://127.0.0.1:{sink_port},*=discard:",
            "SMTPRAFT_DELIVERY__RETRY_S": "60,300,900",
            **(environ or {}),
        }

    def prefer_modules(self, directory: Path) -> None:
        """Put `directory` first in the nodes' PYTHONPATH."""
        self._environ["PYTHONPATH"] = f"{directory}{os.pathsep}{self._environ['PYTHONPATH']}"

    def begin(self) -> None:
        """Start all nodes and wait until each can commit."""
        asyncio.run(self.start())
        wait_idle()

    def end(self) -> None:
        """Stop all nodes with SIGTERM, as a service manager would."""
        exits = asyncio.run(self.stop())
        if any(exits.values()):
            raise BenchFailed(f"exit statuses {exits}")

    def find_leader(self) -> DemoNode:
        """Return the leader."""
        return asyncio.run(self.leader())

    def status(self) -> list[Json]:
        """Return the `/v1/status` response of each node.

        Raises:
            BenchFailed: a node does not answer.
        """
        found = [status for _, status in asyncio.run(self.statuses()) if status is not None]
        if len(found) != len(self.nodes):
            raise BenchFailed("a node does not answer\n" + "\n".join(node.log_tail() for node in self.nodes))
        return found

    def leader_changes(self) -> int:
        """Return the highest number of leader changes that any node has seen."""
        return max(int(str(status["leader_changes"])) for status in self.status())

    def cpu_s(self) -> dict[str, float]:
        """Return each node's CPU seconds since its start, SMTP workers included. The leader's key is `leader`."""
        leader = self.find_leader()
        return {
            "leader" if node is leader else node.id: sum(map(cpu_seconds, process_tree(node.process.pid)))
            for node in self.nodes
            if node.process is not None
        }

    def queued(self) -> int:
        """Return the length of the longest queue on any node."""
        return max(sum(_counts(status["queue"])) for status in self.status())

    def wait_delivered(self, timeout_s: float = DELIVERY_TIMEOUT_S) -> None:
        """Wait until the queue is empty on every node.

        Raises:
            BenchFailed: messages are still queued after `timeout_s`.
        """
        deadline = time.monotonic() + timeout_s
        while self.queued():
            if time.monotonic() > deadline:
                queues = [status["queue"] for status in self.status()]
                raise BenchFailed(f"not delivered within {timeout_s:.0f} s: {queues}")
            time.sleep(0.02)


@dataclass(frozen=True)
class NodesTarget:
    """A benchmark target that sends the load to the cluster's leader, to one follower, or to all nodes."""

    cluster: BenchCluster
    where: Literal["leader", "follower", "all nodes"]
    domain: str = DISCARD_DOMAIN

    @property
    def name(self) -> str:
        return "smtpraft"

    @property
    def recipient(self) -> str:
        return f"somebody@{self.domain}"

    def ports(self) -> Sequence[int]:
        """Return the SMTP ports of the chosen nodes, the leader's first."""
        leader = self.cluster.find_leader()
        nodes = sorted(self.cluster.nodes, key=lambda node: node is not leader)
        chosen = {"leader": nodes[:1], "follower": nodes[1:2], "all nodes": nodes}[self.where]
        return [node.smtp_port for node in chosen]

    def cpu_s(self) -> Mapping[str, float]:
        return self.cluster.cpu_s()

    def wait_delivered(self) -> None:
        self.cluster.wait_delivered()


def metric(node: DemoNode, name: str) -> float:
    """Return the value of a node's unlabelled metric."""
    body = ApiClient([], timeout_s=5.0).ask(f"127.0.0.1:{node.admin_port}", "GET", "/metrics").body.decode()
    for line in body.splitlines():
        if line.startswith(f"{name} "):
            return float(line.rsplit(" ", 1)[1])
    raise BenchFailed(f"{node.id} has no metric {name}")


def _counts(queue: object) -> list[int]:
    return [count for count in queue.values() if isinstance(count, int)] if isinstance(queue, dict) else []
