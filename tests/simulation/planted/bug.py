"""The description of one planted bug: a piece of the real code, and its replacement."""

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
    """The kinds of faults, or `mail`, that the bug needs in order to show. The hunt skips runs that lack one."""
