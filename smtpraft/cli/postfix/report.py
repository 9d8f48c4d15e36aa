"""Collects what a conversion could not carry over. A note names a place and a setting, and never a password."""

from __future__ import annotations

from collections import defaultdict


class Report:
    """The notes of one conversion, without repeats."""

    def __init__(self) -> None:
        self._urgent: dict[str, None] = {}
        self._different: dict[str, None] = {}
        self._unneeded: defaultdict[str, dict[str, None]] = defaultdict(dict)

    def urgent(self, where: str, text: str) -> None:
        """Note something that refuses, delays or misdirects mail until the operator acts."""
        self._urgent[f"{where}: {text}"] = None

    def different(self, where: str, text: str) -> None:
        """Note something that is not carried over, or that works differently."""
        self._different[f"{where}: {text}"] = None

    def unneeded(self, name: str, reason: str) -> None:
        """Note a setting or service that needs no replacement. Those with the same `reason` share a line."""
        self._unneeded[reason][name] = None

    def lines(self) -> list[str]:
        """Return the report, most urgent first."""
        unneeded = [f"{reason}: {', '.join(names)}" for reason, names in self._unneeded.items()]
        lines = []
        for heading, notes in (
            ("Do this before the nodes get mail:", self._urgent),
            ("Not carried over, or different:", self._different),
            ("Not carried over, and nothing to do:", unneeded),
        ):
            if notes:
                lines += [heading, *(f"  {note}" for note in notes), ""]
        return lines


def problem_of(error: Exception) -> str:
    """Return the message of an error without its advice, which is meant for a node's own configuration."""
    return str(error).partition(";")[0]
