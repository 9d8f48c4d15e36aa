"""The comparison suites: mail against Postfix, and log writes against etcd."""

import os
import time
from contextlib import ExitStack
from typing import Final

from benches.system import etcd, postfix, smtptools
from benches.system.etcd import Etcd
from benches.system.postfix import Postfix, PostfixTarget
from smtpraft.runtime.ports import free_ports
from smtpraft.tools.bench import load, logwrites, mail
from smtpraft.tools.bench.cluster import RELAY_DOMAIN, BenchCluster, NodesTarget
from smtpraft.tools.bench.logcluster import LogCluster
from smtpraft.tools.bench.mail import SIZES, Case
from smtpraft.tools.bench.processes import CoreMeter
from smtpraft.tools.bench.suite import BenchPlan, Target

ONE, TEN, HUNDRED = Case("4k", 1), Case("4k", 10), Case("4k", 100)
RECONNECTING, LARGE = Case("4k", 10, anew=True), Case("100k", 10)
RELAYED_S: Final = 2.0
SOURCE_S: Final = 1.5


def mail_beside_peers(plan: BenchPlan) -> None:
    """Run each mail load against every system in turn, for several rounds."""
    sink_port, postfix_port = free_ports(2)
    with ExitStack() as stack:
        place = stack.enter_context(plan.temp_dir("peers"))
        stack.enter_context(smtptools.sink(sink_port))
        cluster = BenchCluster(place / "nodes", sink_port)
        stack.callback(cluster.kill)
        cluster.begin()
        cluster.fill_log(plan)
        everywhere, leader = NodesTarget(cluster, "all nodes"), NodesTarget(cluster, "leader")
        peers: list[Target] = []
        likewise: list[Target] = []  # systems that, like our nodes, accept the mail and discard it
        relays: dict[str, Target] = {"smtpraft": NodesTarget(cluster, "all nodes", RELAY_DOMAIN)}
        if reason := postfix.why_not():
            plan.figures.reasons["postfix."] = reason
        else:
            instance = Postfix(place / "postfix", postfix_port, sink_port)
            stack.callback(instance.end)
            instance.begin()
            peers.append(PostfixTarget(instance, "hold"))
            likewise.append(PostfixTarget(instance, "discard"))
            relays["postfix"] = PostfixTarget(instance, "relay")
            plan.figures.facts["Postfix"] = postfix.version()
        for target in (everywhere, *peers, *likewise):  # warm up processes and caches
            mail.run_case(target, HUNDRED, plan.seconds(1.0))
        for number in range(1, plan.rounds + 1):
            plan.progress(f"round {number}/{plan.rounds}")
            for case in (HUNDRED, TEN, ONE, RECONNECTING, LARGE):
                ours = leader if case is ONE else everywhere
                for target in (ours, *peers, *(likewise if case in (ONE, TEN, HUNDRED) else ())):
                    mail.record(plan, target.name, case, target, plan.seconds(1.5))
            for name, target in relays.items():
                relayed(plan, f"{name}.relay.4k.100", target)
            _beside_smtp_source(plan, leader)
        changes = cluster.leader_changes()
        if changes > 1:
            plan.figures.warnings.append(f"{changes - 1} change(s) of leader without a fault beside peers")
        cluster.end()


def relayed(plan: BenchPlan, key: str, target: Target, *, record: bool = True) -> None:
    """Measure the rate of relaying to the sink, from the first submission until the queue is empty."""
    before = sum(target.cpu_s().values())
    cores = CoreMeter()
    began = time.monotonic()
    found = load.send_mail(target.ports(), target.recipient, 100, SIZES["4k"], seconds=plan.seconds(RELAYED_S))
    target.wait_delivered()
    seconds = time.monotonic() - began
    if record:
        record_rate(plan, key, found.count / seconds, cores.busy_percent())
        plan.figures.add(f"{key}.cpu_us", (sum(target.cpu_s().values()) - before) / found.count * 1e6)
    os.sync()


def record_rate(plan: BenchPlan, key: str, rate: float, busy_percent: float) -> None:
    """Record and show a rate, and how busy the cores were at it."""
    plan.figures.add(f"{key}.rate", rate)
    plan.figures.add(f"{key}.busy_percent", busy_percent)
    plan.progress(f"{key:36} {rate:7.0f}/s  cores {busy_percent:3.0f} % busy")


def _beside_smtp_source(plan: BenchPlan, target: Target) -> None:
    """Cross-check our load generator against Postfix's `smtp-source`, which must see the same rate."""
    if reason := smtptools.why_not():
        plan.figures.reasons["generator."] = reason
        return
    seconds = plan.seconds(SOURCE_S)
    ours = load.send_mail(target.ports(), target.recipient, 10, SIZES["4k"], seconds=seconds)
    target.wait_delivered()
    messages = max(200, round(ours.rate * seconds))
    theirs = messages / smtptools.send(target.ports(), target.recipient, 10, messages, SIZES["4k"])
    target.wait_delivered()
    plan.figures.add("generator.ours.rate", ours.rate)
    plan.figures.add("generator.source.rate", theirs)
    plan.progress(f"generator  10 sessions: ours {ours.rate:.0f}/s, smtp-source {theirs:.0f}/s")
    os.sync()


def log_beside_peers(plan: BenchPlan) -> None:
    """Run writes of 256 B from 1 and 100 clients against every system in turn, for several rounds."""
    with ExitStack() as stack:
        place = stack.enter_context(plan.temp_dir("logpeers"))
        ours = LogCluster(place / "ours")
        stack.callback(ours.end)
        ours.begin()
        theirs = None
        if reason := etcd.why_not():
            plan.figures.reasons["etcd."] = reason
        else:
            theirs = Etcd(place / "etcd")
            stack.callback(theirs.end)
            theirs.begin()
            plan.figures.facts["etcd"] = etcd.version()
        load.write_log(ours.client_ports, 100, 256, seconds=plan.seconds(0.8))
        if theirs is not None:
            load.write_etcd(theirs.client_ports, 100, 256, seconds=plan.seconds(0.8))
        for number in range(1, plan.rounds + 1):
            plan.progress(f"round {number}/{plan.rounds}")
            for clients in (1, 10, 100):
                seconds = plan.seconds(1.5)
                logwrites.write(plan, "smtpraft", ours, clients, 256, seconds)
                if theirs is not None:
                    before = theirs.cpu_s()
                    ports = theirs.client_ports if clients > 1 else [theirs.leader_port()]
                    found = load.write_etcd(ports, clients, 256, seconds=seconds)
                    logwrites.record(plan, "etcd", found, clients, 256, theirs.cpu_s() - before)
                    os.sync()
