"""The figures of real mail as tables, for the terminal and the documents. Each function returns columns and rows."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median
from typing import Final

from smtpraft.bench.figures import Figures, spread

Table = tuple[list[str], list[list[str]]]

PER_MACHINE: Final = "Postfix's CPU ÷ our busiest node's"

_SYSTEMS: Final = {"smtpraft": "smtpraft, three nodes", "before": "the other build", "postfix": "Postfix"}
_HEADLINES: Final = {
    "mx.rate": "`mx`: incoming mail, with one new TLS session per message (messages/s)",
    "mx-clear.rate": "`mx-clear`: the same without TLS (messages/s)",
    "rspamd.rate": "`rspamd`: `mx-clear` through rspamd (messages/s)",
    "sender-checks.rate": "`sender-checks`: `mx-clear` with SPF, DKIM and DMARC (messages/s)",
    "submission.rate": "`submission`: from users, signed, to other servers with TLS (messages/s)",
    "signed.rate": "`signed`: the same, to servers without TLS (messages/s)",
    "app.rate": "`app`: as `submission`, but with one login per message (messages/s)",
    "relay.rate": "`relay`: from a relay network to one server (messages/s)",
    "single.arrival_p50_ms": "`single`: a lone message until it is delivered (ms)",
    "sendmail.p50_ms": "`sendmail`: one call (ms)",
}
_SPEED: Final = {
    "mx.rate": "receive from other servers, with TLS",
    "submission.rate": "sign and send for users",
    "relay.rate": "relay for programs",
    "single.arrival_p50_ms": "deliver a lone message",
}
_QUANTITIES: Final = {
    "rate": ("messages/s", 0),
    "p50_ms": ("p50 (ms)", 2),
    "p99_ms": ("p99 (ms)", 1),
    "arrival_p50_ms": ("arrival, p50 (ms)", 1),
    "cpu_us": ("CPU (µs)", 0),
}


def headlines(figures: Figures) -> Table:
    """Return the main figure of each row, beside Postfix's, and the median of their ratios within a round."""
    lines = []
    for figure, label in _HEADLINES.items():
        if medians := _medians(figures, figure):
            ours, theirs, ratio = medians
            digits = 0 if figure.endswith(".rate") else 1
            cells = [f"{ours:.{digits}f}", f"{theirs:.{digits}f}", f"{ratio:.2f}"]
            lines.append([label, *cells, per_machine(figures, f"real.{figure.split('.')[0]}")])
    return ["", _SYSTEMS["smtpraft"], "Postfix", "ratio", PER_MACHINE], lines


def speed(figures: Figures) -> Table:
    """Return the README's short form of the headlines. CPU time predicts a rate, so a wait gets no estimate."""
    lines = []
    for figure, label in _SPEED.items():
        if medians := _medians(figures, figure):
            ours, theirs, ratio = medians
            if figure.endswith(".rate"):
                estimate = per_machine(figures, f"real.{figure.removesuffix('.rate')}")
                cells = [f"{ours:,.0f}/s", f"{theirs:,.0f}/s", f"{ratio:.1f}x as fast", estimate and f"{estimate}x"]
            else:
                cells = [f"{ours:.1f} ms", f"{theirs:.1f} ms", f"{ratio:.1f}x as long", "no estimate"]
            lines.append([label, *cells])
    return ["Messages", "Three nodes", "One Postfix", "On shared cores", "A machine per node (from CPU time)"], lines


def per_machine(figures: Figures, row: str) -> str:
    """Return Postfix's CPU time for a message divided by that of our busiest node, or "" if one was not measured."""
    theirs, ours = (
        figures.values.get(name, ()) for name in (f"postfix.{row}.cpu_us", f"smtpraft.{row}.busiest_cpu_us")
    )
    return f"{median(ratios):.1f}" if (ratios := _ratios(theirs, ours)) else ""


def beside_postfix(figures: Figures) -> Table:
    """Return a line for each row and system."""
    lines = []
    for row in dict.fromkeys(name.split(".")[2] for name in figures.values if name.startswith("smtpraft.real.")):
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


def _medians(figures: Figures, figure: str) -> tuple[float, float, float] | None:
    """Return the medians of our figure, of Postfix's and of their ratio, or None unless both were measured."""
    ours, theirs = (figures.values.get(f"{system}.real.{figure}") for system in ("smtpraft", "postfix"))
    return (median(ours), median(theirs), median(_ratios(ours, theirs))) if ours and theirs else None


def _ratios(ours: Sequence[float], theirs: Sequence[float]) -> list[float]:
    return [above / below for above, below in zip(ours, theirs, strict=False) if below]
