"""Generates the tables and charts of the manual, `benches/README.md` and the README from benchmark results.

python -m benches.system --read benches/figures.json --write docs/performance.md
"""

import re
import textwrap
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from benches.system import budget, saved
from benches.system.realmail import tables
from smtpraft.tools.bench import svg
from smtpraft.tools.bench.figures import Figures, spread
from smtpraft.tools.bench.run import grid_rows
from smtpraft.tools.bench.targets import TargetResult

DETAILS: Final = Path("benches/README.md")
FIGURES: Final = Path("benches/figures.json")

_SYSTEMS: Final = {
    "smtpraft": "smtpraft, three nodes",
    "postfix": "Postfix",
    "postfix-discard": "Postfix, to `discard:`",
}
_LOGS: Final = {"smtpraft": "smtpraft, three nodes", "etcd": "etcd, three nodes"}
_MAIL_CASES: Final = {
    "4k.1": "4 KB, 1 session",
    "4k.10": "4 KB, 10 sessions",
    "4k.100": "4 KB, 100 sessions",
    "4k.10.anew": "4 KB, 10 at a time, a session each",
    "100k.10": "100 KB, 10 sessions",
}
_BESIDE_RATE: Final = ("cores busy (%)", "p50 (ms)", "p99 (ms)", "CPU of all processes (µs)")
_MACHINE: Final = ("cpus", "memory", "python", "Postfix")
_SUMMARY: Final = {
    "failover.wait_ms": ("from `kill -9` of the leader to the next `250`", "{:.0f} ms"),
    "handover.pause_ms": ("pause of a leadership transfer", "{:.0f} ms"),
    "drain.rate": ("delivery of a backlog when its destination is back", "{:,.0f} messages/s"),
    "queue.full.ready_s": ("restart of a node with a million queued messages", "{:.1f} s"),
    "queue.full.resident_after_mb": ("memory of that node after it has taken more mail", "{:.0f} MB"),
    "smtpraft.real.workers.leader_cpu_us": ("CPU of the leader's main process for an 80 KB message", "{:.0f} µs"),
    "smtpraft.real.idle.cpu_percent": ("CPU of three idle nodes", "{:.1f} % of a core"),
}


def write(page: Path, figures: Figures, verdicts: Sequence[TargetResult]) -> None:
    """Write each measured table where `fill` finds its markers, and the charts beside the long tables.

    Raises:
        ValueError: no page has the markers for a table. Only the README's `speed` may be absent.
    """
    for name, part in parts(figures, verdicts).items():
        if part:
            fill(page, name, part)
    if (speed := speed_table(figures)) and _marked(page, "speed"):
        fill(page, "speed", speed)
    folder = (_marked(page, "peers") or [page])[0].parent / "pictures"
    folder.mkdir(exist_ok=True)
    for name, picture in pictures(figures).items():
        (folder / f"{name}.svg").write_text(picture, "utf-8")


def fill(page: Path, name: str, part: str) -> None:
    """Write `part` between the markers `name`: in `page`, and in the other pages of the same tree that have figures.

    Raises:
        ValueError: none of these pages has the markers.
    """
    for place in _marked(page, name) or [page]:
        place.write_text(put(place.read_text("utf-8"), name, part), "utf-8")


def _marked(page: Path, name: str) -> list[Path]:
    root = page.absolute().parent.parent
    pages = (page, root / DETAILS, root / "README.md", root / "docs/scaling.md")
    return [one for one in pages if one.exists() and f"<!-- {name} -->" in one.read_text("utf-8")]


def put(text: str, name: str, part: str) -> str:
    """Return `text` with `part` between the markers `<!-- name -->` and `<!-- /name -->`.

    Raises:
        ValueError: the markers are missing.
    """
    pattern = re.compile(rf"(<!-- {name} -->\n).*?(<!-- /{name} -->)", re.DOTALL)
    if not pattern.search(text):
        raise ValueError(f"no marks <!-- {name} --> and <!-- /{name} -->")
    return pattern.sub(lambda found: f"{found[1]}\n{part.strip()}\n\n{found[2]}", text)


def parts(figures: Figures, verdicts: Sequence[TargetResult]) -> dict[str, str]:
    """Return the Markdown for each marker name; "" where nothing was measured."""
    of_builds: dict[str, Callable[[Figures], str]] = {
        "summary": _summary,
        "targets": partial(_targets, verdicts),
        "headlines": lambda some: markdown(tables.headlines(some)),
        "waits": lambda some: markdown(tables.waits(some)),
        "costs": lambda some: markdown(tables.costs(some)),
        "keyed": lambda some: markdown(tables.keyed(some)),
        "real": lambda some: markdown(tables.beside_postfix(some)),
        "peers": _peers,
        "tls": _tls,
        "logs": _logs,
        "grids": _grids,
        "budget": _budget,
        "floor": _floor,
    }
    return {
        **{name: _for_each_build(figures, table) for name, table in of_builds.items()},
        "machine": _machine(figures),
        "conditions": _conditions(figures),
        "cores": markdown(tables.by_cores(figures)),
        "capacity": markdown(tables.capacity(figures)),
        "model": markdown(tables.modelled(figures)),
        "model-check": markdown(tables.model_check(figures)),
    }


def speed_table(figures: Figures) -> str:
    """Return the README's table as Markdown."""
    return _for_each_build(figures, lambda some: markdown(tables.speed(some)))


def _for_each_build(figures: Figures, table: Callable[[Figures], str]) -> str:
    """Return `table` once for each build that has rows in it, below a line that names the build."""
    texts = {build: table(some) for build, some in saved.by_build(figures).items()}
    return "\n".join(
        f"{'An earlier build' if build in figures.earlier else 'The build'}: {build}.\n\n{text}"
        for build, text in texts.items()
        if text
    )


def pictures(figures: Figures) -> dict[str, str]:
    """Return the SVG of each chart that has data, by name."""
    found = {}
    rates = {
        label: [(float(n), rate) for n in (1, 10, 100) if (rate := figures.median(f"{name}.mail.4k.{n}.rate"))]
        for name, label in _SYSTEMS.items()
    }
    if curves := {label: points for label, points in rates.items() if points}:
        found["rate"] = svg.lines("4 KB messages accepted a second", "sessions", "messages/s", curves)
    waits = {
        label: [(percent, ms) for percent, ms in figures.shapes.get(f"{name}.mail.4k.100.wait_ms", ())]
        for name, label in _SYSTEMS.items()
    }
    if curves := {label: points for label, points in waits.items() if points}:
        title = "From the final dot to the 250, 100 sessions, 4 KB"
        found["latency"] = svg.lines(title, "percent of the messages", "milliseconds", curves, log_x=False)
    costs = {
        label: {"CPU a message": cost}
        for name, label in (("short", "1,000 queued"), ("full", "1,000,000"))
        if (cost := figures.median(f"queue.{name}.cpu_us"))
    }
    if costs:
        found["queue"] = svg.bars("CPU of a message, one node, by the length of the queue", "µs", costs)
    if cpu := _cpu_stacks(figures):
        found["cpu"] = svg.bars("CPU of a 4 KB message, 100 sessions", "µs", cpu)
    return found


def _cpu_stacks(figures: Figures) -> dict[str, dict[str, float]]:
    stacks: dict[str, dict[str, float]] = {}
    for name in figures.values:
        if name.startswith("budget.") and name.endswith("_us"):
            _, role, thread, kind = name.split(".")
            part = "loop, in the kernel" if thread == "loop" and kind == "system_us" else thread
            part = part if thread == "loop" or "wal" in thread or "apply" in thread else "other threads"
            stack = stacks.setdefault(role.replace("follower", "follower "), {})
            stack[part] = stack.get(part, 0.0) + figures.values[name][-1]
    if stacks and (cost := figures.median("postfix.mail.4k.100.cpu_us")):
        stacks[_SYSTEMS["postfix"]] = {"all processes": cost}
    return stacks


# ---- tables ----


def _machine(figures: Figures) -> str:
    facts = {name: figures.facts[name] for name in _MACHINE if name in figures.facts}
    return _table(list(facts), [list(facts.values())]) if facts else ""


def _summary(figures: Figures) -> str:
    rows = [
        (label, form.format(value))
        for name, (label, form) in _SUMMARY.items()
        if (value := figures.median(name)) is not None
    ]
    return _table(("", "median"), rows) if rows else ""


def _conditions(figures: Figures) -> str:
    facts = [f"- {name}: {value}" for name, value in figures.facts.items() if name != "command"]
    warnings = [f"- **{warning}**" for warning in dict.fromkeys(figures.warnings)]
    return f"`{figures.facts.get('command', '')}`\n\n" + "\n".join([*facts, *warnings])


def _targets(verdicts: Sequence[TargetResult], figures: Figures) -> str:
    rows = [
        (
            verdict.row.what,
            verdict.measured,
            verdict.target,
            f"{verdict.row.stretch:g}" if verdict.row.stretch is not None else "",
            ("yes" if verdict.word == "PASS" else "**no**") + (", and beyond" * verdict.stretched),
        )
        for verdict in verdicts
        if verdict.value is not None and verdict.row.figure in figures.values
    ]
    return _table(("what", "measured", "target", "stretch", "reached"), rows) if rows else ""


def markdown(table: tables.Table) -> str:
    """Return a table as Markdown; "" if it has no rows."""
    columns, rows = table
    return _table(columns, rows) if rows else ""


_RELAYS: Final = {"relay": "accepted and delivered, 100 sessions"}
_TLS_CASES: Final = {
    "relay-clear.4k.100": "accepted and delivered, in clear text",
    "relay-tls.4k.100": "delivered inside TLS",
    "relay-tls-both.4k.100": "accepted and delivered inside TLS",
    "clients-clear.4k.100": "accepted in clear text",
    "clients-tls.4k.100": "accepted inside TLS",
    "clients-tls.4k.10.anew": "a new TLS session for each message, 10 at a time",
}


def _tls(figures: Figures) -> str:
    rows = []
    for case, label in _TLS_CASES.items():
        names = (f"{name}.{case}.{part}" for part in ("rate", "busy_percent") for name in ("smtpraft", "postfix"))
        if any(cells := [_cell(figures, name, 0) for name in names]):
            rows.append((label, *cells))
    return _table(("messages/s", "smtpraft", "Postfix", "cores busy (%): smtpraft", "Postfix"), rows) if rows else ""


def _peers(figures: Figures) -> str:
    rows = []
    for case, label in _MAIL_CASES.items():
        for name, system in _SYSTEMS.items():
            prefix = f"{name}.mail.{case}"
            if figures.median(f"{prefix}.rate"):
                per_machine = tables.per_machine(figures, f"mail.{case}") if name == "smtpraft" else ""
                rows.append((label, system, *_spreads(figures, prefix), per_machine))
                label = ""
    for part, label in _RELAYS.items():
        for name, system in list(_SYSTEMS.items())[:2]:
            if figures.median(f"{name}.{part}.4k.100.rate"):
                rows.append((label, system, *_spreads(figures, f"{name}.{part}.4k.100"), ""))
    return _table(("", "", "messages/s", *_BESIDE_RATE, tables.PER_MACHINE), rows) if rows else ""


def _logs(figures: Figures) -> str:
    rows = []
    for clients in (1, 10, 100):
        for name, system in _LOGS.items():
            prefix = f"{name}.log.256.{clients}"
            if figures.median(f"{prefix}.rate"):
                rows.append((f"{clients}", system, *_spreads(figures, prefix)))
    return _table(("clients", "", "writes/s", *_BESIDE_RATE), rows) if rows else ""


def _spreads(figures: Figures, prefix: str) -> tuple[str, ...]:
    return tuple(
        _cell(figures, f"{prefix}.{part}", digits)
        for part, digits in (("rate", 0), ("busy_percent", 0), ("p50_ms", 2), ("p99_ms", 2), ("cpu_us", 0))
    )


def _cell(figures: Figures, name: str, digits: int) -> str:
    return spread(values, digits) if (values := figures.values.get(name)) else ""


def _grids(figures: Figures) -> str:
    """Return the loads that no comparison has measured: one load has one figure."""
    compared = {name.replace("smtpraft.", "grid.", 1) for name in figures.values if name.startswith("smtpraft.")}
    rows = grid_rows(Figures(values={name: found for name, found in figures.values.items() if name not in compared}))
    return _table(("load", "a second", "p50 (ms)", "p99 (ms)", "CPU (µs)"), rows) if rows else ""


def _budget(figures: Figures) -> str:
    rows = budget.table(figures.values)
    return _table(("node", "thread", "user (µs)", "kernel (µs)", "switches"), rows) if len(rows) > 1 else ""


def _floor(figures: Figures) -> str:
    names = {
        "floor.sync3": "fdatasync of 4 KiB into a zero-filled file, by three processes at once",
        "floor.trip": "TCP round trip over loopback",
        "smtpraft.floor.4k.1": "final dot to 250, one session, 4 KB",
    }
    rows = [
        (label, spread(figures.values[f"{name}.p50_us"], 0), spread(figures.values[f"{name}.p99_us"], 0))
        for name, label in names.items()
        if f"{name}.p50_us" in figures.values
    ]
    text = _table(("", "p50 (µs)", "p99 (µs)"), rows) if rows else ""
    ours, source = figures.values.get("generator.ours.rate"), figures.values.get("generator.source.rate")
    if ours and source:
        ratios = [a / b for a, b in zip(ours, source, strict=True)]
        text += f"\nThe rate that our generator sees ÷ what `smtp-source` sees, 10 sessions: {spread(ratios, 2)}.\n"
    for name, what in (("failover.wait_ms", "Kill to next `250`"), ("handover.pause_ms", "Hand-over, longest pause")):
        if values := figures.values.get(name):
            each = ", ".join(f"{value:.0f}" for value in sorted(values))
            text += "\n" + textwrap.fill(f"{what}, each of {len(values)} (ms): {each}.", 120) + "\n"
    return text


def _table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [list(columns), *(list(row) for row in rows)]
    widths = [max(len(line[place]) for line in lines) for place in range(len(columns))]
    lines.insert(1, ["-" * width for width in widths])
    padded = ([cell.ljust(width) for cell, width in zip(line, widths, strict=True)] for line in lines)
    return "".join(f"| {' | '.join(line)} |\n" for line in padded)
