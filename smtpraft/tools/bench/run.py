"""`smtpraft bench`: selects and runs the suites, reports progress, and prints the table of results."""

import datetime as dt
import os
import platform
import shutil
import signal
import sys
import tempfile
import time
from argparse import Namespace
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final, NoReturn

from smtpraft._version import __version__
from smtpraft.client.exits import CommandError, Exit
from smtpraft.client.output import print_json, print_rows
from smtpraft.errors import SmtpRaftError
from smtpraft.fastlog import COMPILED
from smtpraft.runtime.addresses import host_and_port
from smtpraft.tools.bench import drain, failover, fullqueue, load, logwrites, mail, micro
from smtpraft.tools.bench.figures import Figures
from smtpraft.tools.bench.suite import BenchPlan
from smtpraft.tools.bench.targets import TargetResult, check_target, rows

type Suite = Callable[[BenchPlan], None]

SUITES: Final[Mapping[str, Suite]] = {
    "micro": lambda plan: micro.measure(plan.figures, plan.rounds, plan.progress),
    "mail": mail.measure,
    "log": logwrites.measure,
    "halves": mail.halves,
    "failover": failover.measure,
    "drain": drain.measure,
    "queue": fullqueue.measure,
}
_OF_SUITE: Final = {
    "micro": ("micro.",),
    "mail": ("floor.", "smtpraft.floor.", "grid.mail."),
    "log": ("grid.log.",),
    "halves": ("halves.",),
    "failover": ("failover.", "handover."),
    "drain": ("drain.",),
    "queue": ("queue.",),
}
_WITHOUT_GENERATOR: Final = ("micro", "failover")
NOT_ASKED: Final = "not selected"
WITH_PEERS: Final = "`make bench-peers` of a source tree measures this"
NOT_JUDGED: Final = "--quick is a trial run: its figures are not reliable, and are not compared with the targets"
_NO_SYNC: Final = ("tmpfs", "ramfs")
_RED, _GREEN, _BOLD, _PLAIN = "\033[31m", "\033[32m", "\033[1m", "\033[0m"


def bench(arguments: Namespace) -> int:
    """Run the selected suites and print the results; return FAILED if a target is missed.

    Raises:
        CommandError: nothing could be measured.
    """
    chosen = choose(arguments.only, SUITES)
    if arguments.target:
        chosen = {"mail": SUITES["mail"]}
    skipped = [] if load.COMPILED else [name for name in chosen if name not in _WITHOUT_GENERATOR]
    why = f"{', '.join(skipped)}: {load.NOT_COMPILED}"
    if len(skipped) == len(chosen):
        raise CommandError(Exit.UNAVAILABLE, f"cannot run {why}", "`smtpraft bench latency` runs without them")
    if skipped:
        _print_progress(f"skipping {why}")
    figures = run(
        {name: suite for name, suite in chosen.items() if name not in skipped},
        rounds=1 if arguments.quick else arguments.rounds,
        quick=arguments.quick,
        directory=arguments.directory,
        target=_ports(arguments.target),
    )
    figures.reasons |= {prefix: why for name in skipped for prefix in _OF_SUITE[name]}
    figures.reasons |= dict.fromkeys(_peer_names(), WITH_PEERS)
    verdicts = [check_target(row, figures) for row in rows()]
    if arguments.output:
        figures.dump(Path(arguments.output))
    return show(figures, verdicts, arguments.write_out, judged=not arguments.quick)


def choose(only: str | None, suites: Mapping[str, Suite]) -> dict[str, Suite]:
    """Return the suites named in the comma-separated `only`, or all of them.

    Raises:
        CommandError: a name is unknown.
    """
    names = only.split(",") if only else list(suites)
    if unknown := [name for name in names if name not in suites]:
        raise CommandError(Exit.USAGE, f"unknown suite {', '.join(unknown)}; choose from {', '.join(suites)}")
    return {name: suites[name] for name in suites if name in names}


def run(
    suites: Mapping[str, Suite],
    *,
    rounds: int,
    quick: bool,
    directory: str | None = None,
    target: Sequence[int] = (),
    progress: Callable[[str], None] | None = None,
) -> Figures:
    """Run `suites`, each in a directory below `directory` (default: the system's temporary directory).

    Raises:
        CommandError: a suite failed.
    """
    figures = Figures()
    for name, prefixes in _OF_SUITE.items():
        if name not in suites:
            figures.reasons |= dict.fromkeys(prefixes, NOT_ASKED)
    previous = signal.signal(signal.SIGTERM, _terminated)
    place = Path(tempfile.mkdtemp(prefix="smtpraft-bench-", dir=directory))
    place.chmod(0o755)
    began = time.monotonic()
    figures.facts |= facts(place)
    if (kind := figures.facts["file system"]) in _NO_SYNC:
        figures.warnings.append(f"NOTHING IS SYNCED: {place} is on {kind}, whose syncs do nothing; use --directory")
    progress = progress or _print_progress
    for warning in figures.warnings:
        progress(_coloured(warning, _RED, sys.stderr.isatty()))
    try:
        for number, (name, suite) in enumerate(suites.items(), start=1):
            started = time.monotonic()
            progress(f"[{number}/{len(suites)}] {name}")
            suite(BenchPlan(figures, place, rounds, quick, progress, target))
            progress(f"[{number}/{len(suites)}] {name}: {time.monotonic() - started:.0f} s")
    except SmtpRaftError as error:
        raise CommandError(Exit.UNAVAILABLE, f"{name}: {error}") from error
    finally:
        shutil.rmtree(place, ignore_errors=True)
        signal.signal(signal.SIGTERM, previous)
    figures.facts["minutes"] = f"{(time.monotonic() - began) / 60:.1f}"
    return figures


def facts(place: Path) -> dict[str, str]:
    """Return a description of the machine and of the software versions."""
    return {
        "when": f"{dt.datetime.now(dt.UTC):%Y-%m-%d %H:%M} UTC",
        "command": " ".join(["smtpraft", *sys.argv[1:]]),
        "cpus": f"{os.cpu_count()}, {_processor()}",
        "memory": f"{os.sysconf('SC_PAGE_SIZE') * os.sysconf('SC_PHYS_PAGES') / (1 << 30):.0f} GiB",
        "system": f"{platform.system()} {platform.release()}",
        "file system": _file_system(str(place)),
        "load average before": f"{os.getloadavg()[0]:.2f}",
        "smtpraft": f"{__version__} ({'compiled' if COMPILED else 'pure'})",
        "python": f"{platform.python_implementation()} {platform.python_version()}{_python_origin()}",
    }


def _python_origin() -> str:
    if sys.base_prefix.endswith("/usr/lib/smtpraft/python"):
        return ", the Debian package's"
    return ", the system's" if sys.base_prefix == "/usr" else ""


def show(figures: Figures, verdicts: Sequence[TargetResult], style: str, *, judged: bool = True) -> int:
    """Print what was measured, as JSON or as tables, and return the exit status: FAILED if a target is missed.

    Unless `judged`, no value is compared with its target.
    """
    measured = [verdict for verdict in verdicts if verdict.value is not None]
    if style == "json":
        table = [
            {
                "what": verdict.row.what,
                "value": verdict.value,
                "target": verdict.target,
                "stretch": verdict.row.stretch,
                "verdict": verdict.word if judged else "-",
                "reason": "" if judged else NOT_JUDGED,
            }
            for verdict in measured
        ]
        print_json({"rows": table, **figures.as_json()})
    else:
        _print_tables(figures, measured, style, judged)
    return Exit.FAILED if judged and any(verdict.word == "FAIL" for verdict in measured) else Exit.OK


def _print_tables(figures: Figures, measured: Sequence[TargetResult], style: str, judged: bool) -> None:
    if grid := grid_rows(figures):
        print_rows(("LOAD", "RATE /s", "P50 ms", "P99 ms", "CPU µs"), grid, style)
        print()
    if not judged:
        if measured:
            print_rows(("ROW", "MEASURED"), [(verdict.row.what, verdict.measured) for verdict in measured], style)
            print()
        print(NOT_JUDGED)
    elif measured:
        shown = [
            (verdict.row.what, verdict.measured, verdict.target, verdict.word + (" +" if verdict.stretched else ""))
            for verdict in measured
        ]
        print_rows(("ROW", "MEASURED", "TARGET", ""), shown, style)
        words = [verdict.word for verdict in measured]
        print(f"\n{words.count('PASS')} pass, {words.count('FAIL')} fail; + : stretch goal met")
    obstacles = [reason for reason in figures.reasons.values() if reason not in (NOT_ASKED, WITH_PEERS)]
    for warning in (*figures.warnings, *(f"left out: {reason}" for reason in dict.fromkeys(obstacles))):
        print(_coloured(f"! {warning}", _RED, sys.stdout.isatty()))


def grid_rows(figures: Figures) -> list[tuple[str, ...]]:
    """Return one table row for each load pattern measured under `grid.*`."""
    found: list[tuple[str, ...]] = []
    for name in figures.values:
        if name.startswith("grid.") and name.endswith(".rate"):
            prefix = name.removesuffix(".rate")
            cells = [figures.median(f"{prefix}.{part}") or 0.0 for part in ("rate", "p50_ms", "p99_ms", "cpu_us")]
            found.append((_label(prefix), f"{cells[0]:.0f}", f"{cells[1]:.3f}", f"{cells[2]:.3f}", f"{cells[3]:.0f}"))
    return found


def _label(prefix: str) -> str:
    _, kind, size, many, *_ = prefix.split(".")
    if kind == "mail":
        return f"mail, {size[:-1]} {size[-1].upper()}B, {many} session{'s' if many != '1' else ''}"
    return f"log, {size} B, {many} client{'s' if many != '1' else ''}"


def _peer_names() -> list[str]:
    ours = [f"smtpraft.{suite}." for suite in ("real", "mail", "relay", "log")]
    return [*ours, "postfix.", "postfix-discard.", "etcd."]


def _ports(target: str | None) -> list[int]:
    """Return the SMTP ports of `HOST:PORT,…`.

    Raises:
        CommandError: an item is not a loopback address with a valid port.
    """
    ports = []
    for text in target.split(",") if target else []:
        try:
            host, port = host_and_port(text)
        except ValueError:
            host, port = "", 0
        if host not in ("127.0.0.1", "localhost"):
            raise CommandError(Exit.USAGE, f"--target {text!r}: give 127.0.0.1:PORT of SMTP on this machine")
        ports.append(port)
    return ports


def _processor() -> str:
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.machine()


def _file_system(path: str) -> str:
    """Return the type of the file system that `path` is on."""
    found = ("", "unknown file system")
    for line in Path("/proc/mounts").read_text().splitlines():
        _, mount, kind, *_ = line.split()
        if os.path.commonpath([path, mount]) == mount and len(mount) >= len(found[0]):
            found = (mount, kind)
    return found[1]


def _coloured(text: str, colour: str, wanted: bool) -> str:
    return f"{colour}{text}{_PLAIN}" if wanted else text


def _print_progress(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


def _terminated(number: int, frame: object) -> NoReturn:
    """Treat SIGTERM like Ctrl-C, so that all child processes are stopped."""
    raise KeyboardInterrupt
