"""Measures mail: messages accepted per second, the latency of the 250, and the CPU time per message."""

import asyncio
import os
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from smtpraft.protocols.mail.benchdomain import BENCH_ADDRESS
from smtpraft.runtime.ports import free_ports
from smtpraft.tools.bench import floor, load
from smtpraft.tools.bench.cluster import BenchCluster, NodesTarget
from smtpraft.tools.bench.load import Load
from smtpraft.tools.bench.session import SmtpServerAccess, open_before_run
from smtpraft.tools.bench.suite import BenchPlan, Target

SIZES: Final = {"1k": 1024, "4k": 4096, "10k": 10_240, "100k": 102_400, "1m": 1 << 20}
SESSIONS: Final = (1, 10, 100)
RUN_S: Final = 2.0
_WARM_UP_S: Final = 0.6


@dataclass(frozen=True, slots=True)
class Case:
    """One load pattern: the message size, the number of sessions, and whether each message gets a new session."""

    size: str
    sessions: int
    anew: bool = False

    @property
    def name(self) -> str:
        return f"mail.{self.size}.{self.sessions}" + (".anew" if self.anew else "")


def run_case(target: Target, case: Case, seconds: float) -> tuple[Load, float]:
    """Run `case` against `target`; return the client's result and the CPU µs per message, delivery included."""
    found, cpu_us = _run_case(target, case, seconds)
    return found, sum(cpu_us)


def _run_case(target: Target, case: Case, seconds: float) -> tuple[Load, list[float]]:
    """As `run_case`, with the CPU time of each node or program."""
    ports = target.ports()
    before = target.cpu_s()
    found = load.send_mail(
        ports[: case.sessions], target.recipient, case.sessions, SIZES[case.size], seconds=seconds, anew=case.anew
    )
    target.wait_delivered()
    after = target.cpu_s()
    os.sync()  # leave no dirty pages for the next run
    return found, [(after.get(part, 0.0) - before.get(part, 0.0)) / found.count * 1e6 for part in {*before, *after}]


def record(plan: BenchPlan, name: str, case: Case, target: Target, seconds: float) -> Load:
    """Run `case` and record its figures under the prefix `name`."""
    found, parts_us = _run_case(target, case, seconds)
    cpu_us = sum(parts_us)
    prefix = f"{name}.{case.name}"
    plan.figures.add(f"{prefix}.rate", found.rate)
    plan.figures.add(f"{prefix}.p50_ms", found.p50_ms)
    plan.figures.add(f"{prefix}.p99_ms", found.p99_ms)
    plan.figures.add(f"{prefix}.cpu_us", cpu_us)
    plan.figures.add(f"{prefix}.busy_percent", found.busy_percent)
    if isinstance(target, NodesTarget):
        plan.figures.add(f"{prefix}.busiest_cpu_us", max(parts_us))
    plan.figures.shapes[f"{prefix}.wait_ms"] = found.distribution()  # only the last round's is kept
    plan.progress(
        f"{name:10} {case.name:18} {found.rate:7.0f}/s  p50 {found.p50_ms:8.3f} ms  p99 {found.p99_ms:8.3f} ms  "
        f"CPU {cpu_us:6.0f} µs  cores {found.busy_percent:3.0f} % busy"
    )
    return found


def measure(plan: BenchPlan) -> None:
    """Compare one session's latency with its lower bound; then measure every size and session count on all nodes."""
    if plan.target:
        _grid(plan, ExternalTarget(plan.target))
        return
    (sink_port,) = free_ports(1)
    with plan.temp_dir("mail") as place:
        cluster = BenchCluster(place / "nodes", sink_port)
        try:
            cluster.begin()
            cluster.fill_log(plan)
            leader, everywhere = NodesTarget(cluster, "leader"), NodesTarget(cluster, "all nodes")
            run_case(leader, Case("4k", 10), plan.seconds(_WARM_UP_S))
            against_lower_bound(plan, leader)
            _grid(plan, everywhere)
            changes = cluster.leader_changes()
            plan.figures.add("smtpraft.leader_changes", changes)
            if changes > 1:
                plan.figures.warnings.append(f"{changes - 1} change(s) of leader without a fault during mail")
            cluster.end()
        finally:
            cluster.kill()


def against_lower_bound(plan: BenchPlan, leader: Target) -> None:
    """In each round, measure the lower bound on latency (`floor`), then the latency of one session at the leader."""
    for number in range(1, plan.rounds + 1):
        least = floor.measure(plan.directory, plan.seconds(1.0))
        plan.figures.add("floor.sync3.p50_us", least.sync_p50_us)
        plan.figures.add("floor.sync3.p99_us", least.sync_p99_us)
        plan.figures.add("floor.trip.p50_us", least.trip_p50_us)
        plan.figures.add("floor.trip.p99_us", least.trip_p99_us)
        found, cpu_us = run_case(leader, Case("4k", 1), plan.seconds(RUN_S))
        plan.figures.add("smtpraft.floor.4k.1.p50_us", found.p50_ms * 1e3)
        plan.figures.add("smtpraft.floor.4k.1.p99_us", found.p99_ms * 1e3)
        plan.figures.add("smtpraft.floor.4k.1.cpu_us", cpu_us)
        plan.figures.add("generator.cpu_us", found.cpu_us)
        plan.progress(
            f"floor {number}/{plan.rounds}: sync {least.sync_p50_us:.0f} µs, trip {least.trip_p50_us:.0f} µs, "
            f"1 session {found.p50_ms * 1e3:.0f} µs"
        )


def _grid(plan: BenchPlan, target: Target) -> None:
    for size in SIZES:
        for sessions in SESSIONS:
            record(plan, "grid", Case(size, sessions), target, plan.seconds(RUN_S if sessions > 1 else 1.0))


def halves(plan: BenchPlan) -> None:
    """Compare a cluster that runs the compiled implementation with one that runs the pure-Python implementation."""
    if plan.target:
        plan.figures.reasons["halves."] = "a cluster was given"
        return
    with plan.temp_dir("halves") as place:
        clusters: dict[str, BenchCluster] = {}
        try:
            for name, environ in (("compiled", {}), ("pure", {"SMTPRAFT_PURE": "1"})):
                clusters[name] = BenchCluster(place / name, 1, environ=environ)
                clusters[name].begin()
            alternate(plan, {name: NodesTarget(cluster, "all nodes") for name, cluster in clusters.items()})
            for cluster in clusters.values():
                cluster.end()
        finally:
            for cluster in clusters.values():
                cluster.kill()


def alternate(plan: BenchPlan, targets: dict[str, NodesTarget]) -> None:
    """Record `halves.NAME.*` for each target, alternating between the targets in every round."""
    case = Case("4k", 100)
    for target in targets.values():
        run_case(target, case, plan.seconds(_WARM_UP_S))
    for number in range(1, plan.rounds + 1):
        for name, target in targets.items():
            found, cpu_us = run_case(target, case, plan.seconds(RUN_S))
            plan.figures.add(f"halves.{name}.rate", found.rate)
            plan.figures.add(f"halves.{name}.p99_ms", found.p99_ms)
            plan.figures.add(f"halves.{name}.cpu_us", cpu_us)
            plan.progress(f"halves {number}/{plan.rounds}: {name:8} {found.rate:6.0f}/s")


@dataclass(frozen=True)
class ExternalTarget:
    """An already running cluster as a benchmark target. Only client-side figures are available."""

    smtp_ports: Sequence[int]

    @property
    def name(self) -> str:
        return "given"

    @property
    def recipient(self) -> str:
        return BENCH_ADDRESS

    def ports(self) -> Sequence[int]:
        """Return the ports, after the server on each has confirmed that it discards the mail.

        Raises:
            SessionFailed: a server did not confirm.
        """
        asyncio.run(self._confirm())
        return self.smtp_ports

    async def _confirm(self) -> None:
        for port in self.smtp_ports:
            session = await open_before_run(SmtpServerAccess("127.0.0.1", port))
            session.close()

    def cpu_s(self) -> dict[str, float]:
        return {}

    def wait_delivered(self) -> None:
        """Sleep briefly, because the target's queue cannot be observed."""
        time.sleep(0.5)
