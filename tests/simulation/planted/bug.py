"""One planted bug: a line of the real code, and what stands there in its place."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Bug:
    """One planted bug. `old` stands exactly once in `file` (below `smtpraft/`)."""

    name: str
    file: str
    old: str
    new: str
    quick: bool = False
    """Compiled and caught within a few seconds: hunted in every run of the tests."""
    needs: str = ""
    """Kinds of faults, or `mail`. The hunt skips days that lack one of them: the bug would hardly show there."""
