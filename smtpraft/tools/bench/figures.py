"""Benchmark results: named values (one per round), curves for plots, and facts about the machine. Stored as JSON.

A name starts with the system and ends with the quantity: `smtpraft.mail.4k.100.rate`, `floor.trip.p50_us`.
"""

import json
import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import Final

FORMAT: Final = 1


@dataclass
class Figures:
    """All results of one benchmark run."""

    facts: dict[str, str] = field(default_factory=dict)
    """The machine, versions, command line, start time and duration."""
    values: dict[str, list[float]] = field(default_factory=dict)
    shapes: dict[str, list[tuple[float, float]]] = field(default_factory=dict)
    """The points of each curve, by name."""
    reasons: dict[str, str] = field(default_factory=dict)
    """Why figures are missing, by name prefix: a compared system is not installed, or a suite was not selected."""
    warnings: list[str] = field(default_factory=list)
    earlier: dict[str, list[str]] = field(default_factory=dict)
    """In a file of several runs: the names of the values that are not of the build in `facts`, by their build."""

    def add(self, name: str, value: float) -> None:
        """Record the value of one more round."""
        self.values.setdefault(name, []).append(value)

    def median(self, name: str) -> float | None:
        """Return the median over the rounds, or None if `name` was not measured."""
        values = self.values.get(name)
        return median(values) if values else None

    def why_not(self, name: str) -> str:
        """Return the reason why the figure `name` is missing."""
        for prefix, reason in self.reasons.items():
            if name.startswith(prefix):
                return reason
        return "not measured"

    def dump(self, path: Path) -> None:
        """Write the results to `path` as JSON, with one line for each figure, curve and fact."""
        path.write_text(_json_lines(self.as_json(), depth=0) + "\n", "utf-8")

    def as_json(self) -> dict[str, object]:
        """Return the results as a JSON-serialisable dict."""
        return {
            "format": FORMAT,
            "facts": self.facts,
            "values": {name: [float(f"{value:.6g}") for value in values] for name, values in self.values.items()},
            "shapes": self.shapes,
            "reasons": self.reasons,
            "warnings": self.warnings,
            **({"earlier": self.earlier} if self.earlier else {}),
        }


def read(path: Path) -> Figures:
    """Read the results that `Figures.dump` wrote.

    Raises:
        ValueError: the file is not in this format.
    """
    content = json.loads(path.read_text("utf-8"))
    if not isinstance(content, dict) or content.get("format") != FORMAT:
        raise ValueError(f"{path} does not contain figures in a known format")
    shapes = {name: [(float(x), float(y)) for x, y in points] for name, points in content["shapes"].items()}
    earlier = content.get("earlier", {})
    return Figures(content["facts"], content["values"], shapes, content["reasons"], content["warnings"], earlier)


def percentile(ordered: Sequence[float], percent: float) -> float:
    """Return the nearest-rank percentile of `ordered`, which must be ascending and not empty."""
    return ordered[max(0, math.ceil(len(ordered) * percent / 100) - 1)]


def spread(values: Sequence[float], digits: int) -> str:
    """Format the median of `values` with their minimum and maximum."""
    if len(values) == 1:
        return f"{values[0]:.{digits}f}"
    return f"{median(values):.{digits}f} ({min(values):.{digits}f} to {max(values):.{digits}f})"


def _json_lines(value: object, depth: int) -> str:
    """Encode `value` as JSON with a line for each key of an object. Arrays stay on one line."""
    if not isinstance(value, dict) or not value:
        return json.dumps(value)
    indent = " " * depth
    lines = [f"{indent} {json.dumps(key)}: {_json_lines(each, depth + 1)}" for key, each in value.items()]
    return "{\n" + ",\n".join(lines) + f"\n{indent}}}"
