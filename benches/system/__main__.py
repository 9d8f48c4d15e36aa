"""`python -m benches.system`: runs all suites and comparisons, saves the figures, and can update the docs."""

import argparse
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final

from benches.system import (
    budget,
    builds,
    bulk,
    connections,
    debian,
    document,
    launcher,
    peers,
    saved,
    slow_servers,
    tls,
)
from benches.system.document import FIGURES
from benches.system.features import suite as features
from benches.system.features.cases import FEATURES
from benches.system.realmail import suite as realmail
from benches.system.realmail import tables
from benches.system.realmail.rounds import ROWS
from smtpraft.client.exits import CommandError
from smtpraft.client.output import print_rows
from smtpraft.tools.bench import figures as kept
from smtpraft.tools.bench.run import SUITES, choose, run, show
from smtpraft.tools.bench.targets import check_target, rows

ALL: Final = {
    "real": realmail.measure,
    "rules": realmail.measure_rules,
    "suppression": realmail.measure_suppression,
    "return-path": realmail.measure_return_path,
    "copies": realmail.measure_copies,
    "program": realmail.measure_program,
    "http": realmail.measure_http,
    "model": realmail.measure_model,
    "model-check": lambda plan: realmail.measure_model(plan, "--check"),
    "sizes": builds.measure,
    "writes": builds.measure_writes,
    "peers": peers.mail_beside_peers,
    "tls": tls.relay_inside_tls,
    "clients": tls.clients_inside_tls,
    "connections": connections.measure,
    "slow": slow_servers.measure,
    "logpeers": peers.log_beside_peers,
    "budget": budget.measure,
    "bulk": bulk.measure,
    "features": features.measure,
    **SUITES,
}
_TABLES: Final = (
    *(tables.beside_postfix, tables.headlines, tables.waits, tables.costs, tables.keyed),
    *(tables.modelled, tables.by_cores, tables.model_check),
    *(tables.against_before, tables.cpu_against_before, tables.cpu_beside_control),
    features.table,
)


def main() -> int:
    """Run the command. Return 0, 1 if a target is missed, or another status if a measurement failed."""
    arguments = _arguments()
    if arguments.install:
        debian.install([package for program, package in realmail.PACKAGES.items() if shutil.which(program) is None])
        return 0
    if arguments.python and not launcher.is_running(arguments.python.absolute()):
        return _run_on(arguments.python.absolute(), arguments.against)
    try:
        figures = shown = kept.read(arguments.read) if arguments.read else _measure(arguments)
    except CommandError as error:
        print("\n".join(error.lines), file=sys.stderr)
        return int(error.status)
    if arguments.output and not arguments.read:
        if arguments.output.exists() and arguments.only:
            figures = saved.merged(kept.read(arguments.output), figures)
        figures.dump(arguments.output)
    if arguments.write_out != "json":
        _print_tables(shown, arguments.write_out)
    status = show(shown, [check_target(row, shown) for row in rows()], arguments.write_out, judged=not arguments.quick)
    if arguments.write:
        document.write(arguments.write, figures, [check_target(row, figures) for row in rows()])
    return status


def _run_on(python: Path, against: Path | None) -> int:
    """Run this command again, with the modules of this build and of `against` on another interpreter."""
    with tempfile.TemporaryDirectory(prefix="smtpraft-python-") as place:
        program = launcher.on_python(builds.THIS_BUILD, python, Path(place, "smtpraft"))
        command = [program.with_name("python"), "-m", "benches.system", *sys.argv[1:]]
        if against:
            command.append(f"--against={launcher.on_python(against, python, Path(place, 'before'))}")
        return subprocess.run(command, check=False).returncode


def _measure(arguments: argparse.Namespace) -> kept.Figures:
    """Run the suites in `--only`, where `real.ROW` and `features.FEATURE` select one part of a suite."""
    names = arguments.only.split(",") if arguments.only else list(ALL)
    real_rows, names = _parts_of("real", ROWS, names)
    chosen_features, names = _parts_of("features", list(FEATURES), names)
    compared = {
        "real": partial(realmail.measure, rows=real_rows, against=arguments.against, control=arguments.control),
        "sizes": partial(builds.measure, against=arguments.against),
        "writes": partial(builds.measure_writes, against=arguments.against),
        "features": partial(features.measure, names=chosen_features),
    }
    suites = choose(",".join(names), ALL | compared)
    commit = saved.commit()
    figures = run(suites, rounds=arguments.rounds, quick=arguments.quick)
    figures.facts["commit"] = commit
    figures.facts["command"] = " ".join(["python -m benches.system", *sys.argv[1:]])
    return figures


def _parts_of(suite: str, parts: Sequence[str], names: list[str]) -> tuple[list[str], list[str]]:
    """Return the parts of `suite` that `names` select, and `names` with the suite in place of its parts."""
    chosen = {f"{suite}.{part}": part for part in parts if suite in names or f"{suite}.{part}" in names}
    return list(chosen.values()), [suite if name in chosen else name for name in names]


def _print_tables(figures: kept.Figures, style: str) -> None:
    for table in _TABLES:
        columns, lines = table(figures)
        if lines:
            print_rows(columns, lines, style)
            print()


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benches.system", description=__doc__)
    parser.add_argument(
        "--only",
        metavar="SUITE,…",
        help=f"of {', '.join(ALL)}; real.ROW is one of {', '.join(ROWS)}; "
        f"features.FEATURE is one of {', '.join(FEATURES)}; the others keep their figures",
    )
    parser.add_argument(
        "--against", metavar="PROGRAM", help="real, sizes and writes also run on this smtpraft, in turn"
    )
    parser.add_argument(
        "--control", action="store_true", help="real runs a second cluster of --against, in place of Postfix"
    )
    parser.add_argument(
        "--python", type=Path, help="run all builds on this interpreter, such as the package's /usr/bin/smtpraft-python"
    )
    parser.add_argument("--rounds", type=int, default=5, help="rounds per comparison (default: 5)")
    parser.add_argument("--quick", action="store_true", help="a smoke test; the figures are not judged")
    parser.add_argument(
        "--output", type=Path, help=f"save all figures to this file ({FIGURES}; none with --quick or --against)"
    )
    parser.add_argument("--read", type=Path, metavar="FILE", help="read figures instead of measuring")
    parser.add_argument("--write", type=Path, metavar="PAGE", help="update the tables of this page and of the READMEs")
    parser.add_argument("--install", action="store_true", help="install what is missing, as root; measure nothing")
    parser.add_argument("-w", "--write-out", choices=("simple", "table", "json"), default="simple")
    arguments = parser.parse_args()
    if arguments.rounds < 1:
        parser.error("--rounds: at least 1")
    if arguments.control and not arguments.against:
        parser.error("--control needs --against")
    if arguments.python and shutil.which(arguments.python.absolute()) is None:
        parser.error(f"--python: {arguments.python} is not an executable")
    if arguments.against:
        if (program := shutil.which(arguments.against)) is None:
            parser.error(f"--against: {arguments.against} is not an executable")
        arguments.against = Path(program).absolute()
    if not (arguments.quick or arguments.against):
        arguments.output = arguments.output or FIGURES
    elif arguments.write:
        parser.error("--write: the figures of --quick and --against are not for the documents")
    return arguments


if __name__ == "__main__":
    sys.exit(main())
