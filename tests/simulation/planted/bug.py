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
    pure: bool = False
    """Planted in the plain half, so that runs it."""
    quick: bool = False
    """Caught within a second or two: hunted in every run of the tests."""
    needs: str = ""
    """Kinds of faults, or `mail`. The hunt skips days that lack one of them: the bug would hardly show there."""
