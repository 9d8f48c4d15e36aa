"""The queue's query selects what `MailQuery.matches` does, in pieces."""

from __future__ import annotations

from typing import Any

import pytest

from smtpraft.spool import selection
from smtpraft.spool.selection import MailQuery, address_key
from smtpraft.spool.types import NUMBER_END, Envelope, delivered, number_of

from .journal import Bench

ADDRESSES = (
    "Ann@Example.org",
    "ann@sub.example.org",
    "a%_@example.net",
    "ZOË@Bücher.example",
    "b@xn--bcher-kva.example",
)


def selected(bench: Bench, *, is_search: bool = False, **wanted: Any) -> list[int]:
    numbers: list[int] = []
    after, before = 0, NUMBER_END
    while True:
        part = bench.machine.reader.select(MailQuery(**wanted), after, before, 2, is_search)
        numbers += [number for _, number in part.messages]
        if part.last_scanned is None:
            return numbers
        after, before = (0, part.last_scanned[1]) if is_search else (part.last_scanned[1], NUMBER_END)


def test_sql_and_python_agree(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(selection, "SCANNED_MESSAGES", 4)
    mail = {
        number_of(bench.accept(Envelope(sender, (recipient,)))): (sender, [recipient])
        for sender in ("", *ADDRESSES)
        for recipient in ADDRESSES
    }
    keys = [
        address_key(text) for text in (*ADDRESSES, "", "@example.org", "@BÜCHER.example", "@org", "a__@example.net")
    ]
    counts = []
    for name in ("sender", "recipient", "domain"):
        for key in keys:
            wanted: dict[str, Any] = {name: key}
            expected = [number for number, each in mail.items() if MailQuery(**wanted).matches(*each, "", "")]
            assert selected(bench, **wanted) == selected(bench, is_search=True, **wanted)[::-1] == expected, wanted
            counts.append(len(expected))
    assert counts[: len(keys)] == [5, 5, 5, 5, 5, 5, 5, 10, 0, 0]


def test_a_change_does_not_select_by_a_recipient_that_is_done(bench: Bench) -> None:
    message = bench.accept(Envelope("ann@example.org", ("bob@example.net", "carl@example.com")))
    bench.outcome(message, delivered(bench.there(message).recipients[0]))
    assert selected(bench, recipient="@example.net") == selected(bench, domain="@example.net") == []
    assert selected(bench, recipient="@example.com") == [number_of(message)]
    assert selected(bench, recipient="@example.net", is_search=True) == [number_of(message)]
