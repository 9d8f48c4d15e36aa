"""Runs rows of real mail on nodes that have the probe. `count` starts this module in new namespaces.

Counting slows a node down, and so does a busy machine. So the nodes' clock runs slowly too, and the mail is offered at
a fixed rate by that clock: every build then runs the same timers for each message.
"""

import argparse
import asyncio
import contextlib
import itertools
import math
import os
import shlex
import shutil
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

from benches.steps.probe import sitecustomize as probe
from benches.steps.stages import STAGES, by_stage, stage_of
from benches.system.realmail import network
from benches.system.realmail.clients import Clients, name_all_mailboxes
from benches.system.realmail.receiver import Receiver, account
from benches.system.realmail.rounds import run_inside
from benches.system.realmail.slowdown import SlowClock
from benches.system.realmail.suite import run_isolated
from benches.system.realmail.systems import TLS_GROUP, Nodes, as_init, knows
from benches.system.realmail.workloads import (
    BY_HTTP,
    SIZES_COUNT,
    WORKLOADS,
    Filters,
    Letter,
    MailPath,
    Workload,
    letters,
    signed,
)
from benches.system.tlsload import tls_group
from smtpraft.protocols.dkim.keys import DkimKey
from smtpraft.protocols.dkim.signer import Signer
from smtpraft.tools.bench.cluster import BenchCluster
from smtpraft.tools.bench.figures import Figures
from smtpraft.tools.bench.suite import BenchFailed, BenchPlan

ROWS: Final = {name: each for name, each in (WORKLOADS | BY_HTTP).items() if name not in ("large", "single")}
THIS_TREE: Final = Path(__file__).resolve().parents[2]
MESSAGES: Final = SIZES_COUNT
"""Counted under load: each size once."""
RATE: Final = 200.0
"""Messages a second by the nodes' clock. `MESSAGES` then take one second, the period of much background work."""
REAL_RATES: Final = {MailPath.INBOUND: 30.0, MailPath.RELAYED: 40.0, MailPath.OUTBOUND: 15.0}
"""The most messages a second by the machine's clock. Nodes that count need about half a core for these."""
LONE: Final = 0.0
"""In place of a rate: one message of the median size, again and again, each after the one before is delivered."""
LONE_MESSAGES: Final = 15

_LONE_SLOWDOWN: Final = 60
"""Hardly a timer or a turn ends during a message. More would only take longer: a node's batches last 10 ms."""
_LEAD_IN_MESSAGES: Final = 30
_SLEEP_TIMEOUT_S: Final = 2.0
_LATE_SHARE: Final = 1.1
_PROGRAMS: Final = {"unbound": "unbound", "ip": "iproute2", "openssl": "openssl", "gcc": "gcc", "unshare": "util-linux"}


class Steps(NamedTuple):
    """The counts of all nodes, by `FILE:FUNCTION`."""

    calls: dict[str, float]
    bytecodes: dict[str, float]


def why_not() -> str:
    """Return why steps cannot be counted here, "" if they can."""
    if os.geteuid() != 0:
        return "a network of its own takes root"
    missing = [package for program, package in _PROGRAMS.items() if shutil.which(program) is None]
    return f"{', '.join(missing)} missing: make test-deps installs them" if missing else ""


def count(rows: Sequence[str], rate: float = RATE, tree: Path = THIS_TREE) -> dict[str, Steps]:
    """Return the steps of one message of each row, with the package `smtpraft` in `tree`.

    Raises:
        BenchFailed: steps cannot be counted here, or a message was not delivered once.
    """
    if reason := why_not():
        raise BenchFailed(reason)
    if not (tree / "smtpraft/__init__.py").exists():
        raise BenchFailed(f"{tree} has no package smtpraft")
    with tempfile.TemporaryDirectory(prefix="steps-") as directory:
        plan = BenchPlan(Figures(), Path(directory), 1, False, print)
        figures = run_isolated(plan, sys.modules[__name__], *rows, f"--rate={rate}", f"--tree={tree.resolve()}")
    found = {row: Steps({}, {}) for row in rows}
    for name, (calls, bytecodes) in figures.values.items():
        row, _, function = name.partition(" ")
        found[row].calls[function] = calls
        found[row].bytecodes[function] = bytecodes
    return found


def read_counts(folder: Path) -> Steps:
    """Return the steps so far, of all processes that have had the probe with this folder."""
    found = Steps(defaultdict(float), defaultdict(float))
    for path in folder.iterdir():
        with path.open("rb") as file:
            while len(record := file.read(probe.RECORD.size)) == probe.RECORD.size and any(record):
                calls, bytecodes, name = probe.RECORD.unpack(record)
                function = name.rstrip(b"\0").decode()
                found.calls[function] += calls
                found.bytecodes[function] += bytecodes
    return found


class _BusyCluster(BenchCluster):
    def begin(self) -> None:
        """Start the nodes. Counts need no idle machine, so do not wait for one."""
        asyncio.run(self.start())


class _ProbedNodes(Nodes, _BusyCluster):
    """Three nodes of the package in `tree`, with the probe in each of their processes."""

    def __init__(self, tree: Path, place: Path, keys: network.Keys, clock: SlowClock, rows: Sequence[Workload]) -> None:
        self.counts_folder = place / "counts"
        self.counts_folder.mkdir(parents=True)
        search_path = shlex.quote(f"{Path(probe.__file__).parent}{os.pathsep}{tree}")
        program = place / "smtpraft"
        program.write_text(f'#!/bin/sh\nPYTHONPATH={search_path} exec {shlex.quote(sys.executable)} -Pm smtpraft "$@"')
        program.chmod(0o755)
        more = {
            probe.FOLDER_VARIABLE: str(self.counts_folder),
            "SMTPRAFT_CLUSTER__SEGMENT_BYTES": "16M",  # less to fill with zeros
            **clock.environ,
            **(as_init() if rows[0].as_init else {}),
        }
        encrypts = any(row.tls_out for row in rows)
        super().__init__(
            "smtpraft",
            program,
            place,
            keys,
            0,
            workers=0,
            filters=rows[0].filters,
            tls_group=tls_group() if encrypts and knows(program, TLS_GROUP, tls_group()) else "",
            pauses=True,  # a long lease: no node loses its messages on a busy machine
            more=more,
            takes_http=any(row.by_http for row in rows),
        )
        if not any(row.path is MailPath.OUTBOUND for row in rows):
            self.users = ()

    def start_counting(self) -> None:
        for file in self.counts_folder.iterdir():
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(file.name), probe.START)


class _Row:
    """Sends the mail of one row, and counts it."""

    def __init__(self, workload: Workload, nodes: _ProbedNodes, receiver: Receiver, signer: Signer) -> None:
        self._workload = workload
        self._nodes = nodes
        self._receiver = receiver
        self._signer = signer
        self._is_verified = workload.filters is Filters.SENDER_CHECKS
        self._clients: list[Clients] = []

    def count(self, rate: float, clock: SlowClock) -> Steps:
        """Return the steps of one message at `rate`."""
        slowdown = _LONE_SLOWDOWN if rate == LONE else math.ceil(rate / REAL_RATES[self._workload.path])
        with clock.slowed(slowdown), asyncio.Runner() as runner:
            hosts = self._nodes.hosts_from_leader()
            alone = replace(self._workload, clients=1)
            count = len(hosts) if rate == LONE else self._workload.clients
            self._clients = [Clients(alone, [hosts[number % len(hosts)]], self._nodes.token) for number in range(count)]
            for client in self._clients:
                runner.run(client.connect())
            steps = runner.run(self._count_lone() if rate == LONE else self._count_under_load(rate / slowdown))
            for client in self._clients:
                runner.run(client.quit())
        return steps

    async def _count_under_load(self, real_rate: float) -> Steps:
        """Return the mean of `MESSAGES`. Those before them leave as much work in batches as they do themselves."""
        sent = self._letters(self._workload, MESSAGES)
        await self._send(sent if self._workload.path is MailPath.OUTBOUND else sent[:_LEAD_IN_MESSAGES], 0)  # caches
        self._nodes.start_counting()
        await self._send(sent[:_LEAD_IN_MESSAGES], 1 / real_rate)
        self._receiver.disconnect()  # as in the benchmark, the mail pays for its outgoing connections
        before, began_at = read_counts(self._nodes.counts_folder), time.monotonic()
        await self._send(sent, 1 / real_rate)
        after, late = read_counts(self._nodes.counts_folder), (time.monotonic() - began_at) * real_rate / MESSAGES
        if late > _LATE_SHARE:
            print(f"the machine kept only {1 / late:.0%} of the rate, which changes the stages with *", file=sys.stderr)
        return _mean(before, after, MESSAGES)

    async def _count_lone(self) -> Steps:
        """Return each stage of the message at its lower quartile: a timer or a first use only adds to some messages."""
        sent = self._letters(replace(self._workload, sigma=0.0), 1)
        self._nodes.start_counting()
        readings = []
        for client in itertools.islice(itertools.cycle(self._clients), 1 + LONE_MESSAGES):
            await client.send(sent)
            await _wait_all_sleep()
            self._wait_delivered(sent)
            await _wait_all_sleep()
            readings.append(read_counts(self._nodes.counts_folder))
        messages = [_mean(before, after, 1) for before, after in itertools.pairwise(readings)]
        sums = [by_stage(message.bytecodes) for message in messages]
        found = Steps({}, {})
        for stage in STAGES:
            ranked = sorted(range(LONE_MESSAGES), key=lambda number: sums[number][stage])
            for counts, chosen in zip(found, messages[ranked[LONE_MESSAGES // 4]], strict=True):
                counts |= {function: count for function, count in chosen.items() if stage_of(function) == stage}
        return found

    def _letters(self, workload: Workload, count: int) -> list[Letter]:
        made = letters(workload, range(count))
        return [signed(letter, self._signer) for letter in made] if self._is_verified else made

    async def _send(self, sent: Sequence[Letter], interval_s: float) -> None:
        """Begin a message every `interval_s`, or as soon as its client is free, and wait until all are delivered."""
        began_at = time.monotonic()

        async def send_share(number: int, client: Clients) -> None:
            for place in range(number, len(sent), len(self._clients)):
                await asyncio.sleep(began_at + place * interval_s - time.monotonic())
                await client.send([sent[place]])

        await asyncio.gather(*itertools.starmap(send_share, enumerate(self._clients)))
        self._wait_delivered(sent)

    def _wait_delivered(self, sent: Sequence[Letter]) -> None:
        """Ask only the receiver: a node's answer would be counted."""
        self._receiver.wait_arrived(sum(len(letter.recipients) for letter in sent))
        is_signed = self._is_verified or self._workload.path is MailPath.OUTBOUND
        arrivals = self._receiver.take()
        account(sent, arrivals, signed=is_signed, encrypted=self._workload.tls_out, verified=self._is_verified)


def _mean(before: Steps, after: Steps, messages: int) -> Steps:
    """Return the steps between two readings, for one of `messages`."""
    calls, bytecodes = (
        {function: (total - then.get(function, 0)) / messages for function, total in now.items()}
        for then, now in zip(before, after, strict=True)
    )
    return Steps(calls, bytecodes)


async def _wait_all_sleep() -> None:
    """Wait until no other thread of these namespaces runs or waits for a core. A fixed pause would fit no machine."""
    deadline = time.monotonic() + _SLEEP_TIMEOUT_S
    while time.monotonic() < deadline:
        await asyncio.sleep(0.002)
        if _runnable_count() == 1:
            return


def _runnable_count() -> int:
    count = 0
    for stat in Path("/proc").glob("[0-9]*/task/*/stat"):
        with contextlib.suppress(OSError):  # it has ended
            count += stat.read_bytes().rpartition(b") ")[2].startswith(b"R")
    return count


def _clusters(rows: Sequence[str]) -> list[list[str]]:
    """Return the rows in groups that can share their nodes."""
    groups: dict[tuple[Filters, bool], list[str]] = {}
    for row in rows:
        groups.setdefault((ROWS[row].filters, ROWS[row].as_init), []).append(row)
    return list(groups.values())


def _run(plan: BenchPlan, arguments: argparse.Namespace) -> None:
    """Save the figures `ROW FILE:FUNCTION`, each with two values: the calls and the bytecodes."""
    keys = network.set_up(plan.directory)
    receiver = Receiver(keys.certificate)
    signer = Signer([DkimKey(network.SENDER_DOMAIN, network.SELECTOR, keys.dkim.read_bytes())], lambda blocks: blocks)
    clock = SlowClock(plan.directory)
    for rows in _clusters(arguments.rows):
        nodes = _ProbedNodes(arguments.tree, plan.directory / rows[0], keys, clock, [ROWS[row] for row in rows])
        nodes.begin()
        if ROWS[rows[0]].as_init:
            nodes.adopt_settings()
        for host in nodes.hosts:
            asyncio.run(name_all_mailboxes(host))
        for name in rows:
            steps = _Row(ROWS[name], nodes, receiver, signer).count(arguments.rate, clock)
            for function, bytecodes in steps.bytecodes.items():
                if bytecodes:
                    plan.figures.values[f"{name} {function}"] = [steps.calls[function], bytecodes]
        nodes.kill()


def main() -> int:
    """Count the rows that `count` names."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rows", nargs="+", choices=ROWS)
    parser.add_argument("--rate", type=float, required=True)
    parser.add_argument("--tree", type=Path, required=True)
    return run_inside(parser, _run)


if __name__ == "__main__":
    sys.exit(main())
