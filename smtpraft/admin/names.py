"""Names in the order of the API's lists, sorted once for all pages of a listing."""

from __future__ import annotations

import heapq
import operator
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Final

RUN_NAMES: Final = 2048  # one call of `sorted` holds the interpreter's lock: for some milliseconds at this size


class SortedNames:
    """Caches the sorted union of some sequences of names. Thread-safe; use it off the loop."""

    def __init__(self) -> None:
        self._cached: tuple[Sequence[Sequence[str]], list[str]] = ((), [])

    def after(self, name: str, sources: Sequence[Sequence[str]]) -> Iterator[str]:
        """Yield the names that follow `name`, by domain and then local part.

        `sources` are immutable. They are sorted again only if one is another object than at the last call.
        """
        known, names = self._cached
        if len(known) != len(sources) or not all(map(operator.is_, known, sources)):
            runs = [
                sorted(source[start : start + RUN_NAMES], key=_order)
                for source in sources
                for start in range(0, len(source), RUN_NAMES)
            ]
            names = [each for each, _ in groupby(heapq.merge(*runs, key=_order))]
            self._cached = sources, names
        return map(names.__getitem__, range(bisect_right(names, _order(name), key=_order), len(names)))


def _order(name: str) -> tuple[str, ...]:
    return name.rpartition("@")[::-1]
