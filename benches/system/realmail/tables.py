"""The figures of real mail as tables, for the terminal and the documents. Each function returns columns and rows."""

import math
from collections.abc import Sequence
from statistics import mean, median, stdev
from typing import Final

from benches.system.realmail import model
from benches.system.realmail.workloads import PACED
from smtpraft.tools.bench.figures import Figures, spread

Table = tuple[list[str], list[list[str]]]

PER_MACHINE: Final = "Postfix's CPU ÷ our busiest node's"
MODEL_CPU: Final = "the model's cpu"

_SYSTEMS: Final = {"smtpraft": "smtpraft, three nodes", "before": "the other build", "postfix": "Postfix"}
_HEADLINES: Final = {
    "domain.rate": "`domain`: incoming mail as `init --domain` sets it up: TLS, SPF, DKIM, DMARC (messages/s)",
    "mx.rate": "`mx`: incoming mail, a new TLS session each, no sender checks (messages/s)",
    "mx-clear.rate": "`mx-clear`: the same without TLS (messages/s)",
    "rspamd.rate": "`rspamd`: `mx-clear` through rspamd (messages/s)",
    "sender-checks.rate": "`sender-checks`: `mx-clear` with SPF, DKIM and DMARC (messages/s)",
    "submission.rate": "`submission`: from users, signed, to other servers with TLS (messages/s)",
    "signed.rate": "`signed`: the same, to servers without TLS (messages/s)",
    "app.rate": "`app`: as `submission`, but with one login per message (messages/s)",
    "relay.rate": "`relay`: from a relay network to one server (messages/s)",
    "single.from_mail_p50_ms": "`single`: a lone message, from `MAIL` until it is delivered (ms)",
    "single.arrival_p50_ms": "`single`: a lone message, from its final dot until it is delivered (ms)",
    "sendmail.p50_ms": "`sendmail`: one call (ms)",
}
_SPEED: Final = {
    "relay.rate": "relay for programs",
    "submission.rate": "sign and send, with TLS",
    "domain.rate": "receive for a domain, with TLS, SPF, DKIM and DMARC",
    "domain.busiest_cpu_us": "its CPU time on the busiest machine, with clients spread evenly",
    "mx.rate": "receive with TLS, without these checks",
    "mx-paced.p50_ms": "a sender's wait for `250`, at one rate for both",
    "single.from_mail_p50_ms": "deliver a lone message, from `MAIL`",
    "single.arrival_p50_ms": "deliver a lone message, from its dot",
    "large.rate": "relay messages of 12 MB for one client",
    "sendmail.p50_ms": "one call of `sendmail`",
}
_KEYED: Final = {
    "key": "`key`: with a key",
    "key-orcpt": "`key-orcpt`: with a key and ORCPT, as from a Postfix",
    "key-send-as": "`key-send-as`: with a key, to a provider with TLS and `send_as`",
}
_CAPACITY: Final = {
    "mx": "from other servers, with TLS, 80 KB",
    "submission": "from users, signed, with TLS, 33 KB",
    "relay": "relayed without TLS, 33 KB",
}
_QUANTITIES: Final = {
    "rate": ("messages/s", 0),
    "busy_percent": ("cores busy (%)", 0),
    "p50_ms": ("p50 (ms)", 2),
    "p99_ms": ("p99 (ms)", 1),
    "arrival_p50_ms": ("arrival, p50 (ms)", 1),
    "from_mail_p50_ms": ("the same from MAIL", 1),
    "cpu_us": ("CPU (µs)", 0),
    "busiest_cpu_us": ("of it the busiest node", 0),
    "leader_loop_us": ("and the leader's loop", 0),
}
_WAITS: Final = {
    "p50_ms": "from the dot, p50 (ms)",
    "p99_ms": "p99",
    "since_due_p50_ms": "from the due time, p50 (ms)",
    "since_due_p99_ms": "p99",
}


def headlines(figures: Figures) -> Table:
    """Return the main figure of each row, beside Postfix's, and the median of their ratios within a round."""
    lines = []
    for figure, label in _HEADLINES.items():
        if medians := _medians(figures, figure):
            ours, theirs, ratio = medians
            digits = 0 if figure.endswith(".rate") else 1
            lines.append([label, f"{ours:.{digits}f}", f"{theirs:.{digits}f}", f"{ratio:.2f}"])
    return ["", _SYSTEMS["smtpraft"], "Postfix", "ratio"], lines


def waits(figures: Figures) -> Table:
    """Return the wait for 250 of both systems, at the rate that both were offered."""
    lines = []
    for row, paced in PACED.items():
        for system in ("smtpraft", "postfix"):
            if rate := figures.median(f"{system}.real.{paced}.offered_rate"):
                cells = [_median_cell(figures, f"{system}.real.{paced}.{quantity}", 1) for quantity in _WAITS]
                lines.append([f"`{row}`", f"{rate:.0f}", _SYSTEMS[system], *cells])
    return ["wait for `250`", "offered messages/s", "", *_WAITS.values()], lines


def costs(figures: Figures) -> Table:
    """Return how busy the cores were at each system's full rate, and the CPU time of a message."""
    lines = []
    for row in (figure.removesuffix(".rate") for figure in _HEADLINES if figure.endswith(".rate")):
        if ratio := per_machine(figures, f"real.{row}"):
            ours, theirs = f"smtpraft.real.{row}", f"postfix.real.{row}"
            busy = (f"{ours}.busy_percent", f"{theirs}.busy_percent")
            cpu = (f"{ours}.cpu_us", f"{ours}.busiest_cpu_us", f"{theirs}.cpu_us")
            lines.append([f"`{row}`", *(_median_cell(figures, name, 0) for name in (*busy, *cpu)), ratio])
    busy_columns = ["cores busy (%): smtpraft", "Postfix"]
    return ["", *busy_columns, "CPU (µs): three nodes", "the busiest node", "Postfix", PER_MACHINE], lines


def keyed(figures: Figures) -> Table:
    """Return our rate and CPU time with a key ÷ those without a key in the same round."""
    lines = []
    for row, label in _KEYED.items():
        if f"smtpraft.real.{row}.rate" in figures.values:
            rates, costs = (
                _ratios(*(figures.values[f"smtpraft.real.{each}.{quantity}"] for each in (row, "no-key")))
                for quantity in ("rate", "cpu_us")
            )
            lines.append([label, f"{median(rates):.2f}", f"{median(costs):.2f}"])
    return ["÷ the same mail without a key", "messages/s", "CPU time"], lines


def speed(figures: Figures) -> Table:
    """Return the README's table. A row names a winner only if that system has won each of several rounds."""
    lines = []
    for figure, label in _SPEED.items():
        if medians := _medians(figures, figure):
            ours, theirs, ratio = medians
            if figure.endswith(".rate"):
                cells = [f"{ours:,.0f}/s", f"{theirs:,.0f}/s"]
                lead = f"smtpraft, {ratio:.1f}x" if ratio >= 1 else f"Postfix, {1 / ratio:.1f}x"
            else:
                per_ms = 1000 if figure.endswith("_us") else 1
                ours, theirs = round(ours / per_ms, 1), round(theirs / per_ms, 1)  # the difference is the cells'
                cells = [f"{ours:.1f} ms", f"{theirs:.1f} ms"]
                lead = f"{'smtpraft' if ours < theirs else 'Postfix'}, by {abs(ours - theirs):.1f} ms"
            lines.append([label, *cells, lead if ours != theirs and _repeats(figures, figure) else "no clear lead"])
    return ["Messages", "Three nodes", "One Postfix", "Faster"], lines


def _repeats(figures: Figures, figure: str) -> bool:
    """True if the figure has several rounds, and the same system is ahead in each."""
    ratios = _ratios(*_both(figures, figure))
    return len(ratios) > 1 and (min(ratios) > 1 or max(ratios) < 1)


def by_cores(figures: Figures) -> Table:
    """Return the model's ratios, with a column for each size of machine. Rows that were not run are left out."""
    lines = []
    for row in model.ROWS:
        for workers in model.WORKERS:
            found = (_modelled(figures, row, cores, workers) for cores in model.APART)
            if any(cells := [f"{median(ratios):.1f}" if ratios else "" for ratios in found]):
                lines.append([f"`{row}`{f', {workers} workers' * bool(workers)}", *cells])
    return ["modelled rate ÷ Postfix's", *(f"{cores} cores" for cores in model.APART)], lines


def capacity(figures: Figures) -> Table:
    """Return the nodes' rates in the model, rounded to two digits."""
    lines = []
    for cores, setup in model.APART.items():
        for workers in setup.workers:
            rates = [figures.median(f"workers{workers}.model.{row}.{cores}.rate") for row in _CAPACITY]
            if all(rates):
                lines.append([cores, str(workers), *(f"{float(f'{rate:.2g}'):,.0f}" for rate in rates)])
    return [f"Cores ({figures.facts.get(MODEL_CPU)})", "Workers", *_CAPACITY.values()], lines


def modelled(figures: Figures) -> Table:
    """Return a line for each run of the model."""
    lines = []
    for row in model.ROWS:
        for cores, setup in model.APART.items():
            systems = {f"workers{count}": f"{count} workers" for count in setup.workers} | {"postfix": "Postfix"}
            for system, label in systems.items():
                names = (f"{system}.model.{row}.{cores}.{each}" for each in ("rate", "cpu_us", "leader_loop_percent"))
                if any(cells := [spread(values, 0) if (values := figures.values.get(name)) else "" for name in names]):
                    lines.append([row, cores, label, *cells])
    return ["", "cores", "", "messages/s", "CPU (µs)", "the leader's loop is busy (%)"], lines


def model_check(figures: Figures) -> Table:
    """Return the ratios on the real cores, beside those of a model of these cores."""
    lines = []
    for row in model.ROWS:
        measured, shared = (_modelled(figures, row, setup, 0) for setup in model.CHECK)
        if measured and shared:
            lines.append([row, spread(measured, 2), spread(shared, 2), f"{median(shared) / median(measured):.2f}"])
    return ["rate ÷ Postfix's, on shared cores", "measured", "modelled", "modelled ÷ measured"], lines


def _modelled(figures: Figures, row: str, setup: str, workers: int) -> list[float]:
    """Return the nodes' rate ÷ Postfix's, for each round of the model."""
    systems = (f"workers{workers}", "postfix")
    return _ratios(*(figures.values.get(f"{system}.model.{row}.{setup}.rate", ()) for system in systems))


def per_machine(figures: Figures, row: str) -> str:
    """Return Postfix's CPU time for a message divided by that of our busiest node, or "" if one was not measured."""
    theirs, ours = (
        figures.values.get(name, ()) for name in (f"postfix.{row}.cpu_us", f"smtpraft.{row}.busiest_cpu_us")
    )
    return f"{median(ratios):.1f}" if (ratios := _ratios(theirs, ours)) else ""


def beside_postfix(figures: Figures) -> Table:
    """Return a line for each row and system. The row `domain` comes first."""
    lines = []
    for row in sorted(_rows_of(figures, "smtpraft"), key=lambda row: row != "domain"):
        for system, label in _SYSTEMS.items():
            cells = [
                spread(values, digits) if (values := figures.values.get(f"{system}.real.{row}.{quantity}")) else ""
                for quantity, (_, digits) in _QUANTITIES.items()
            ]
            if any(cells):
                lines.append([row, label, *cells])
    return ["", "", *(heading for heading, _ in _QUANTITIES.values())], lines


def against_before(figures: Figures) -> Table:
    """Return a line for each figure of the other build, with this build's and their ratio within each round."""
    lines = []
    for name, before in figures.values.items():
        if name.startswith("before."):
            figure = name.split(".", 2)[2]
            after = figures.values[name.replace("before", "smtpraft", 1)]
            ratios = _ratios(after, before)
            lines.append([figure, spread(before, 1), spread(after, 1), spread(ratios, 2) if ratios else ""])
    return ["", "the other build", "this build", "this ÷ the other"], lines


def cpu_against_before(figures: Figures) -> Table:
    """Return each row's CPU time ÷ the other build's, after dividing both by the CPU time of their run's clients.

    The clients do the same work for both builds, so this takes out most changes of the machine's speed. `idle` and
    `sendmail` have no clients, and compare plain CPU time.
    """
    lines = []
    for row in _rows_of(figures, "before"):
        ratios = [
            _ratios(_scaled(figures, "smtpraft", row, quantity), _scaled(figures, "before", row, quantity))
            for quantity in (_cpu_quantity(row), "leader_loop_us")
        ]
        lines.append([row, *(spread(each, 2) if each else "" for each in ratios)])
    return ["CPU ÷ the clients' CPU: this build ÷ the other", "all processes", "the leader's loop"], lines


def cpu_beside_control(figures: Figures) -> Table:
    """Return the CPU time of this build and of the control ÷ the other build's: the rounds' mean, and its error.

    The control is the other build once more, so its distance from 1 is the noise. The last two columns are scaled as
    in `cpu_against_before`.
    """
    lines = []
    for row in _rows_of(figures, "control"):
        cells = []
        for cost in (_plain, _scaled):
            before = cost(figures, "before", row, _cpu_quantity(row))
            costs = [cost(figures, system, row, _cpu_quantity(row)) for system in ("smtpraft", "control")]
            cells += [mean_ratio(each, before) for each in costs]
        lines.append([row, *cells])
    columns = ["this build", "the control", "this build, scaled", "the control, scaled"]
    return ["CPU ÷ the other build's, ± one standard error", *columns], lines


def mean_ratio(ours: Sequence[float], theirs: Sequence[float]) -> str:
    """Return the mean of the rounds' ratios, with its standard error."""
    return _with_error(_ratios(ours, theirs))


def _rows_of(figures: Figures, system: str) -> list[str]:
    return list(dict.fromkeys(name.split(".")[2] for name in figures.values if name.startswith(f"{system}.real.")))


def _cpu_quantity(row: str) -> str:
    return "cpu_percent" if row == "idle" else "cpu_us"


def _plain(figures: Figures, system: str, row: str, quantity: str) -> list[float]:
    return figures.values.get(f"{system}.real.{row}.{quantity}", [])


def _scaled(figures: Figures, system: str, row: str, quantity: str) -> list[float]:
    """Return each round's value ÷ the CPU time of its clients, if the row has clients."""
    values = _plain(figures, system, row, quantity)
    clients = _plain(figures, system, row, "clients_cpu_us")
    return _ratios(values, clients) if clients else values


def _with_error(values: Sequence[float]) -> str:
    if len(values) < 2:
        return f"{values[0]:.3f}" if values else ""
    return f"{mean(values):.3f} ± {stdev(values) / math.sqrt(len(values)):.3f}"


def _medians(figures: Figures, figure: str) -> tuple[float, float, float] | None:
    """Return the medians of our figure, of Postfix's and of their ratio, or None unless both were measured."""
    ours, theirs = _both(figures, figure)
    return (median(ours), median(theirs), median(_ratios(ours, theirs))) if ours and theirs else None


def _both(figures: Figures, figure: str) -> tuple[list[float], list[float]]:
    """Return our values of a figure, and Postfix's. Postfix has one machine, which is its busiest."""
    theirs = figure.replace("busiest_", "")
    return figures.values.get(f"smtpraft.real.{figure}", []), figures.values.get(f"postfix.real.{theirs}", [])


def _median_cell(figures: Figures, name: str, digits: int) -> str:
    return "" if (value := figures.median(name)) is None else f"{value:.{digits}f}"


def _ratios(ours: Sequence[float], theirs: Sequence[float]) -> list[float]:
    return [above / below for above, below in zip(ours, theirs, strict=False) if below]
