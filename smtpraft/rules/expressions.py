"""The regular expressions of rules. RE2 runs them, so the time is linear in the text, whatever an operator writes.

They search, ignore case, and never match a line end: one pass over a header's lines finds the matches of all of them.
RE2 is imported for the first expression, so a node without one does not load it.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

SIZE_MAX: Final = 5000  # RE2's instructions for one expression
SET_SIZE_MAX: Final = 20_000  # compiling a set holds the interpreter's lock, for some 10 ms at this size
_MEMORY_BYTES: Final = 512 * 1024  # makes RE2 give up early on an expression far above `SIZE_MAX`
_SET_MEMORY_BYTES: Final = 16 * 1024 * 1024
_ACROSS_LINES: Final = re.compile(r"(?:[^\\(]|\\[^AzC]|\((?!\?[a-zU]*+-[a-ln-zU]*+m))*+.", re.DOTALL)


class Expression:
    """One expression. If it `is_for_header`, it matches bytes, because a header need not be UTF-8."""

    def __init__(self, source: str, *, is_for_header: bool, is_literal: bool = False) -> None:
        """Raise ValueError if `source` is invalid or too large."""
        import re2

        self.is_for_header = is_for_header
        self.source = b"(?m)" * is_for_header + source.encode()
        try:
            self._compiled = re2.compile(self.source, _options(is_for_header, _MEMORY_BYTES))
        except re2.error as error:
            reason = error.args[0].decode(errors="replace").replace("(?m)", "")
            raise ValueError(f"{reason}; the syntax is RE2's, without look-around and back-references") from None
        self.size: int = self._compiled.programsize
        repeats = max(self.size - len(self.source), 0) + 2 * (source.count("*") + source.count("+"))
        self.weight = 0 if is_literal else repeats
        """An estimate of the instructions that a crafted text keeps busy at once. Each takes some 12 ns a byte."""
        self.group_count: int = self._compiled.groups
        if self.size > SIZE_MAX:
            raise ValueError("the expression is too large; divide it, or use smaller counts in {…}")
        if is_for_header and _ACROSS_LINES.match(source):
            raise ValueError(r"write ^ and $ for the ends of a field, and no \A, \z, \C or (?-m)")

    def groups(self, text: bytes) -> list[str] | None:
        """Return the groups of the first match in `text`, or None if there is none."""
        found = self._compiled.search(text)
        return None if found is None else [group.decode(errors="replace") for group in found.groups(b"")]


class ExpressionSet:
    """Expressions of one kind, each with a mask."""

    def __init__(self, masks: Mapping[Expression, int]) -> None:
        batches: list[list[Expression]] = []
        room = 0
        for expression in masks:
            if expression.size > room:
                batches.append([])
                room = SET_SIZE_MAX
            batches[-1].append(expression)
            room -= expression.size
        self._sets = [(_compiled_set(batch).Match, [masks[each] for each in batch]) for batch in batches]

    def hits(self, text: bytes) -> int:
        """Return the union of the masks of the expressions that match `text`."""
        hits = 0
        for match, masks in self._sets:
            for index in match(text) or ():
                hits |= masks[index]
        return hits


def _compiled_set(expressions: list[Expression]) -> Any:
    import re2

    compiled = re2.Set.SearchSet(_options(expressions[0].is_for_header, _SET_MEMORY_BYTES))
    for expression in expressions:
        compiled.Add(expression.source)
    compiled.Compile()
    return compiled


def _options(is_for_header: bool, memory_bytes: int) -> Any:
    import re2

    options = re2.Options()
    options.case_sensitive = options.log_errors = False
    options.never_nl = True
    options.max_mem = memory_bytes
    if is_for_header:
        options.encoding = re2.Options.Encoding.LATIN1
    return options
