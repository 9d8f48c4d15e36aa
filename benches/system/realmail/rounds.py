"""Runs the rows of real mail against each system in turn. `suite` starts it as the first process of new namespaces.

Its figures are called `SYSTEM.real.ROW.QUANTITY`. The systems are `smtpraft`, `postfix`, `before`: another build,
`control`: that build once more, `rules`: this build with many rules, and `copies`: this build with mailbox copies.
"""

import argparse
import asyncio
import gc
import itertools
import os
import resource
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final

import uvloop

from benches.system.builds import THIS_BUILD, Measured, give_turn, record
from benches.system.realmail import network
from benches.system.realmail.clients import Clients, name_all_mailboxes
from benches.system.realmail.receiver import Receiver, account
from benches.system.realmail.systems import (
    SENDER_CHECKS,
    TLS_GROUP,
    WITH_COPIES,
    WITH_RETURN_PATH,
    WITH_RULES,
    WITH_SUPPRESSION,
    MailSystem,
    Nodes,
    PostfixWithHelpers,
    as_init,
    knows,
    with_program,
    with_provider,
)
from benches.system.realmail.workloads import (
    BY_HTTP,
    KEYED,
    PACED,
    POSTED,
    SIZES_COUNT,
    WORKLOADS,
    Filters,
    Letter,
    MailPath,
    Workload,
    header,
    letters,
    signed,
)
from benches.system.tlsload import tls_group
from smtpraft.protocols.dkim.keys import DkimKey
from smtpraft.protocols.dkim.signer import Signer
from smtpraft.tools.bench.figures import Figures, percentile
from smtpraft.tools.bench.processes import CoreMeter, wait_idle
from smtpraft.tools.bench.session import SmtpServerAccess
from smtpraft.tools.bench.suite import BenchFailed, BenchPlan
from smtpraft.tools.demo.nodes import NodeFailed

WITH_WORKERS: Final = {
    "mx-workers": ("mx", 2),
    "submission-workers": ("submission", 2),
    "relay-workers": ("relay", 2),
    "large-workers": ("large", 2),
    "workers": ("mx-clear", 1),
}
"""The rows whose nodes have SMTP workers, each with its workload and the number of workers on a node."""
ROWS: Final = ("idle", "sendmail", *WORKLOADS, "keyed", *WITH_WORKERS)
"""In the order in which they run."""
PROGRAM_ROW: Final = "program"
"""Not one of `ROWS`, because neither Postfix nor an older build can run it."""
HTTP_ROW: Final = "http"
"""Likewise."""
IDLE_S: Final = 10.0
SETTLE_S: Final = 6.0  # a node is idle only some seconds after its last entry or pause
SENDMAIL_CALLS: Final = 15
WARM_UP_SHARE: Final = 1 / 3
QUICK_MESSAGES: Final = 20
OFFERED_SHARE: Final = 0.5  # of the slowest system's full rate: a load that each can bear for long
PACED_S: Final = 3.0


class Rounds:
    """Measures rows, and records their figures in `plan`."""

    def __init__(self, plan: BenchPlan, runner: asyncio.Runner, receiver: Receiver, keys: network.Keys) -> None:
        key = DkimKey(network.SENDER_DOMAIN, network.SELECTOR, keys.dkim.read_bytes())
        self._signer = Signer([key], lambda blocks: blocks)
        self._plan = plan
        self._run = runner.run
        self._receiver = receiver
        self._numbers = range(0)
        self.signs_all = False
        """True if the clients sign all their mail. Only signed mail gets a return path."""

    def prepare(self, systems: Sequence[MailSystem]) -> None:
        """Have the systems look up all mailboxes."""
        for system in systems:
            for host in system.hosts:
                self._run(name_all_mailboxes(host))

    def measure(self, row: str, systems: Sequence[MailSystem]) -> None:
        """Warm up, and run all rounds of one row. Beside Postfix, a row of `PACED` then runs at an offered rate.

        Raises:
            BenchFailed: mail was refused, lost, repeated or changed.
        """
        plan = self._plan
        runs: dict[str, Callable[[MailSystem], Measured]] = {}
        if row == "idle":
            runs[row] = self._idle
            systems = [system for system in systems if isinstance(system, Nodes)]
        elif row == "sendmail":
            runs[row] = self._sendmail
        else:
            for name, workload in _workloads_of(row).items():
                count = plan.count(workload.messages, min(workload.messages, QUICK_MESSAGES))
                runs[name] = partial(self.mail, workload, count)
                for system in () if plan.quick else systems:
                    self._alone(name, system, systems, partial(self.warm_up, workload, round(count * WARM_UP_SHARE)))
        self._take_turns(systems, runs)
        if row in PACED and any(isinstance(system, PostfixWithHelpers) for system in systems):
            self._take_turns(systems, {PACED[row]: self._paced(row, systems)})

    def _paced(self, row: str, systems: Sequence[MailSystem]) -> Callable[[MailSystem], Measured]:
        """Return a run of `row` at one offered rate for all systems. Their full rates have been measured."""
        full_rates = [median(self._plan.figures.values[f"{system.name}.real.{row}.rate"]) for system in systems]
        offered_per_s = OFFERED_SHARE * min(full_rates)
        count = SIZES_COUNT * max(1, round(offered_per_s * PACED_S / SIZES_COUNT))  # each size equally often
        workload = replace(WORKLOADS[row], offered_per_s=offered_per_s)
        return partial(self.mail, workload, self._plan.count(count, QUICK_MESSAGES))

    def _take_turns(self, systems: Sequence[MailSystem], runs: dict[str, Callable[[MailSystem], Measured]]) -> None:
        """Do each run with each system in each round. The order is reversed after each round."""
        plan = self._plan
        turns = list(itertools.product(systems, runs))
        for number in range(1, plan.rounds + 1):
            for system, name in turns:
                record(plan, f"{system.name}.real.{name}", self._alone(name, system, systems, runs[name]), number)
            turns.reverse()

    def _alone(
        self, row: str, system: MailSystem, systems: Sequence[MailSystem], run: Callable[[MailSystem], Measured]
    ) -> Measured:
        give_turn(system, [each for each in systems if isinstance(each, Nodes)])
        try:
            return run(system)
        except BenchFailed as error:
            logs = [node.log_tail(5) for node in system.nodes] if isinstance(system, Nodes) else []
            raise BenchFailed("\n".join([f"{row}, {system.name}: {error}", *logs])) from None

    def warm_up(self, workload: Workload, count: int, system: MailSystem) -> Measured:
        """Like `mail`, but first have the nodes' logs compacted once."""
        if isinstance(system, Nodes):
            system.fill_log(self._plan, SmtpServerAccess(system.hosts[0], network.SMTP_PORT, source=network.LOCALHOST))
        return self.mail(workload, count, system)

    def mail(
        self,
        workload: Workload,
        count: int,
        system: MailSystem,
        during: Callable[[], AbstractContextManager[None]] = nullcontext,
    ) -> Measured:
        """Send `count` messages, and account for them. `during` surrounds the time that the rate is taken from.

        Raises:
            BenchFailed: mail was refused, lost, repeated or changed.
        """
        sent = letters(workload, self._next_numbers(count))
        verified = workload.filters is Filters.SENDER_CHECKS
        if verified or self.signs_all:
            sent = [signed(letter, self._signer) for letter in sent]
        clients = Clients(workload, system.hosts_from_leader(), system.token if isinstance(system, Nodes) else "")
        self._run(clients.connect())
        gc.collect()  # between the runs only: see `set_up`
        with system.costs(self._plan.figures.warnings) as spent:
            with during():
                cores = CoreMeter()
                began_s = time.thread_time()
                timings = self._run(clients.send(sent))
                clients_s = time.thread_time() - began_s
                self._wait_arrived(sent)
                busy_percent = cores.busy_percent()
            system.wait_delivered()
        self._run(clients.quit())
        self._receiver.disconnect()  # every run pays for its own outgoing connections
        arrivals = self._receiver.take()
        is_signed = verified or self.signs_all or workload.path is MailPath.OUTBOUND
        account(sent, arrivals, signed=is_signed, encrypted=workload.tls_out, verified=verified)
        if isinstance(system, Nodes) and system.keeps_copies:
            system.check_copies(len(arrivals))
        took_s = max(arrival.at for arrival in arrivals) - timings.began_at
        waits_s = sorted(timings.waits_s)
        transits_s = sorted(arrival.at - timings.written_at[arrival.number] for arrival in arrivals)
        from_mail_s = sorted(arrival.at - timings.mail_at[arrival.number] for arrival in arrivals)
        return {
            **_pace(workload, count / took_s, sorted(timings.since_due_s)),
            "busy_percent": busy_percent,
            "p50_ms": percentile(waits_s, 50) * 1e3,
            "p99_ms": percentile(waits_s, 99) * 1e3,
            "arrival_p50_ms": percentile(transits_s, 50) * 1e3,
            "from_mail_p50_ms": percentile(from_mail_s, 50) * 1e3,
            "clients_cpu_us": clients_s * 1e6 / count,
            **{name: cost / count for name, cost in spent.items()},
        }

    def _idle(self, system: MailSystem) -> Measured:
        seconds = self._plan.seconds(IDLE_S)
        time.sleep(self._plan.seconds(SETTLE_S))
        wait_idle(self._plan.seconds(5.0))
        with system.costs(self._plan.figures.warnings) as spent:
            time.sleep(seconds)
        return {"cpu_percent": spent["cpu_us"] / 1e6 / seconds * 100}

    def _sendmail(self, system: MailSystem) -> Measured:
        sender, recipients = "cron@far.test", network.MAILBOXES[:1]
        sent = [
            Letter(number, sender, recipients, header(number, sender, recipients), b"The backup is done.\r\n")
            for number in self._next_numbers(self._plan.count(SENDMAIL_CALLS, 1))
        ]
        calls_s, calls_cpu_s = [], []
        for letter in sent:
            text = (letter.header + letter.body).decode().replace("\r\n", "\n")
            began, before_s = time.monotonic(), _children_cpu_s()
            network.call(*system.sendmail, "-f", sender, *recipients, text=text)
            calls_s.append(time.monotonic() - began)
            calls_cpu_s.append(_children_cpu_s() - before_s)
        self._wait_arrived(sent)
        system.wait_delivered()
        account(sent, self._receiver.take(), signed=False, encrypted=False)
        return {"p50_ms": percentile(sorted(calls_s), 50) * 1e3, "cpu_us": percentile(sorted(calls_cpu_s), 50) * 1e6}

    def _wait_arrived(self, sent: Sequence[Letter]) -> None:
        """Ask the receiver, which costs the system nothing. Repeats may follow until the system's queue is empty."""
        self._receiver.wait_arrived(sum(len(letter.recipients) for letter in sent))

    def _next_numbers(self, count: int) -> range:
        self._numbers = range(self._numbers.stop, self._numbers.stop + count)
        return self._numbers


@contextmanager
def set_up(plan: BenchPlan) -> Iterator[tuple[Rounds, network.Keys]]:
    """Bring up the network, the receiver and the clients' event loop."""
    keys = network.set_up(plan.directory)
    receiver = Receiver(keys.certificate)
    gc.disable()  # a collection within a run would count as the clients' CPU time, and delay them
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        yield Rounds(plan, runner, receiver, keys), keys


def measure(plan: BenchPlan, rows: Sequence[str], programs: dict[str, Path], *, with_postfix: bool) -> None:
    """Measure `rows` with a cluster for each of `programs`, and with Postfix."""
    groups = (tls_group(), "P-256")  # release 0.8.0's package cannot select X25519
    preferred = next((each for each in groups if all(knows(one, TLS_GROUP, each) for one in programs.values())), "")
    plan.figures.facts["TLS group"] = preferred or tls_group()
    if not preferred:
        plan.figures.warnings.append("a build lacks delivery.tls_group, so all nodes follow the system's TLS groups")
    with set_up(plan) as (rounds, keys):
        rounds.signs_all = WITH_RETURN_PATH in programs
        for group, ((workers, filters, is_as_init), in_group) in enumerate(itertools.groupby(rows, _setup_of)):
            chosen, place = list(in_group), plan.directory / str(group)
            place.mkdir()
            builds = _builds_for(filters, programs)
            nodes = partial(Nodes, workers=workers, filters=filters, tls_group=preferred, pauses=len(builds) > 1)
            more = with_provider(place) if "keyed" in chosen else {}
            if PROGRAM_ROW in chosen:
                more = with_program(network.PROGRAM_DOMAIN, network.PROGRAM)
            if is_as_init:
                more = as_init()
            clusters = [
                nodes(name, program, place / name, keys, number, more=more, takes_http=HTTP_ROW in chosen)
                for number, (name, program) in enumerate(builds.items())
            ]
            has_peer = with_postfix and not set(chosen) <= {"idle", "workers"}
            peers = [PostfixWithHelpers(place / "postfix", keys, filters)] if has_peer else []
            systems: list[MailSystem] = [*clusters, *peers]
            for system in systems:
                system.begin()
            if is_as_init:
                for cluster in clusters:
                    cluster.adopt_settings()
            rounds.prepare(systems)
            for row in chosen:
                rounds.measure(row, systems)
            for system in systems:
                system.end()


def _builds_for(filters: Filters, programs: dict[str, Path]) -> dict[str, Path]:
    """Return the builds that run the rows with `filters`. The row `rspamd` mostly measures rspamd, so one is enough."""
    if filters is Filters.RSPAMD:
        return {"smtpraft": programs["smtpraft"]}
    if filters is Filters.SENDER_CHECKS:
        return {name: program for name, program in programs.items() if knows(program, SENDER_CHECKS, "true")}
    return programs


def _workloads_of(row: str) -> dict[str, Workload]:
    """Return the workloads of a row, by the name that their figures get."""
    if row == "keyed":
        return KEYED
    if row == PROGRAM_ROW:
        return POSTED
    if row == HTTP_ROW:
        return BY_HTTP
    if row in KEYED:
        return {row: KEYED[row]}
    return {row: WORKLOADS[WITH_WORKERS[row][0] if row in WITH_WORKERS else row]}


def _setup_of(row: str) -> tuple[int, Filters, bool]:
    """Return a row's number of SMTP workers, its filters, and `as_init`. Rows that agree in all share their systems."""
    if row in WORKLOADS:
        return 0, WORKLOADS[row].filters, WORKLOADS[row].as_init
    workers = WITH_WORKERS[row][1] if row in WITH_WORKERS else 0
    return workers, Filters.NONE, False


def _pace(workload: Workload, rate: float, since_due_s: Sequence[float]) -> Measured:
    """Return the rate that was reached; or, if the clients set the pace, the offered rate and the whole wait."""
    if workload.offered_per_s:
        return {
            "offered_rate": workload.offered_per_s,
            "since_due_p50_ms": percentile(since_due_s, 50) * 1e3,
            "since_due_p99_ms": percentile(since_due_s, 99) * 1e3,
        }
    return {} if workload.pause_s else {"rate": rate}


def _children_cpu_s() -> float:
    """Return the CPU time of the commands that have ended."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def run_inside(parser: argparse.ArgumentParser, run: Callable[[BenchPlan, argparse.Namespace], None]) -> int:
    """Read the arguments that `suite` passes, call `run`, and save the figures as `figures.json` in the directory."""
    parser.add_argument("--directory", type=Path, required=True)
    parser.add_argument("--rounds", type=int, required=True)
    parser.add_argument("--quick", action="store_true")
    arguments = parser.parse_args()
    os.chdir(arguments.directory)  # no program may import smtpraft from the working directory
    progress = partial(print, file=sys.stderr, flush=True)
    plan = BenchPlan(Figures(), arguments.directory, arguments.rounds, arguments.quick, progress)
    try:
        run(plan, arguments)
    except (BenchFailed, NodeFailed) as error:
        progress(str(error))
        return 1
    plan.figures.dump(plan.directory / "figures.json")
    return 0


def main() -> int:
    """Measure the rows that the command line names."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rows", nargs="+", choices=(*ROWS, PROGRAM_ROW, HTTP_ROW))
    parser.add_argument("--program", type=Path, default=THIS_BUILD)
    parser.add_argument("--against", type=Path)
    parser.add_argument("--control", type=Path)
    parser.add_argument("--without-postfix", action="store_true")
    parser.add_argument("--with-rules", action="store_true")
    parser.add_argument("--with-return-path", action="store_true")
    parser.add_argument("--with-suppression", action="store_true")
    parser.add_argument("--with-copies", action="store_true")

    def run(plan: BenchPlan, arguments: argparse.Namespace) -> None:
        programs = {"smtpraft": arguments.program}
        if arguments.against:
            programs["before"] = arguments.against
        if arguments.control:
            programs["control"] = arguments.control
        if arguments.with_rules:
            programs[WITH_RULES] = arguments.program
        if arguments.with_return_path:
            programs[WITH_RETURN_PATH] = arguments.program
        if arguments.with_suppression:
            programs[WITH_SUPPRESSION] = arguments.program
        if arguments.with_copies:
            programs[WITH_COPIES] = arguments.program
        measure(plan, arguments.rows, programs, with_postfix=not arguments.without_postfix)

    return run_inside(parser, run)


if __name__ == "__main__":
    sys.exit(main())
