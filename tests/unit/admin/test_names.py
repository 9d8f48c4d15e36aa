"""Paging through a list sorts it once."""

from __future__ import annotations

from itertools import islice

import pytest

from smtpraft.admin.people import handlers as module
from smtpraft.admin.people.handlers import SortedNames


def test_pages_hold_each_name_once_and_cost_one_sort(monkeypatch: pytest.MonkeyPatch) -> None:
    order, calls = module._order, list[str]()

    def counted(name: str) -> tuple[str, ...]:
        calls.append(name)
        return order(name)

    monkeypatch.setattr(module, "_order", counted)
    expected = [f"u{number:04}@{domain}" for domain in ("a.example", "b.example") for number in range(3000)]
    sources = (tuple(reversed(expected)), (expected[7],))
    index, found = SortedNames(), [""]
    while page := list(islice(index.after(found[-1], sources), 100)):
        found += page
    assert found[1:] == expected
    assert len(calls) < 3 * len(expected)
    assert next(index.after("", (sources[0], ("first@a.example",)))) == "first@a.example"
