"""What `smtpraft list import` makes of a line, and when an import stops reading."""

from __future__ import annotations

import pytest

from smtpraft.admin.client.exits import CommandError
from smtpraft.cli.people import lists, passwdfile
from smtpraft.cli.people.lists import read_entries
from smtpraft.setup.postfix import aliasfile

A, B = "a@x.example", "b@y.example"


@pytest.mark.parametrize(
    ("line", "keys", "comment"),
    [
        (f"{A}; {B};", [A, B], ""),
        (f"{A},{B} # both", [A, B], "both"),
        ("x.example;\t.y.example", ["@x.example", ".y.example"], ""),
        ("192.0.2.1, 2001:db8::/32", ["192.0.2.1", "2001:db8::/32"], ""),
        ("0.0.0.0\tx.example y.example # ads", ["@x.example", "@y.example"], "ads"),
        ("127.0.0.1 x.example", ["@x.example"], ""),
        ("127.0.0.1 localhost x.example", ["@x.example"], ""),
        ("127.0.0.1 # localhost", ["127.0.0.1"], "localhost"),
        ("fd00::1 spam", ["fd00::1"], "spam"),
        ("192.0.2.0/24 ; SBL123", ["192.0.2.0/24"], "SBL123"),
        (f"{A}; reported by {B}", [A], f"reported by {B}"),
        (f"{A} # {B}", [A], B),
        ('"a,b"@x.example', ["a,b@x.example"], ""),
    ],
)
def test_all_entries_of_a_line_are_taken(line: str, keys: list[str], comment: str) -> None:
    rows, left_out, doubts = read_entries(line, "block")
    assert [(row.key, *row.values) for row in rows] == [(key, comment) for key in keys]
    assert left_out == doubts == []


@pytest.mark.parametrize("name", ["block", "ads"])
@pytest.mark.parametrize("nowhere", ["0.0.0.0", "127.0.0.1"])  # noqa: S104
def test_the_own_lines_of_a_hosts_file_are_neither_entries_nor_mistakes(name: str, nowhere: str) -> None:
    own = (
        *("127.0.0.1\tlocalhost", "127.0.0.1 localhost.localdomain local", "127.0.1.1 pc.example.org pc"),
        *("255.255.255.255 broadcasthost", "::1 localhost ip6-loopback", "fe80::1%lo0 localhost"),
        *("fe00::0 ip6-localnet", "ff02::1 ip6-allnodes", f"{nowhere} {nowhere}"),
    )
    rows, left_out, doubts = read_entries("\n".join([*own, f"{nowhere} x.example"]), name)
    assert ([row.key for row in rows], left_out, doubts) == (["@x.example"], [], [])


@pytest.mark.parametrize(
    "line",
    [f"{A} ; {B}", f"{A}; {B}; ?", f"{A}; Bob <{B}>", "192.0.2.1; y.example", "x.example y.example", "::1 y.example"],
)
def test_a_comment_that_may_be_an_entry_stays_a_comment_and_is_named(line: str) -> None:
    [row], left_out, [doubt] = read_entries(line, "allow")
    assert (line.startswith(row.name), left_out) == (True, [])
    assert "y.example is taken for a comment" in doubt


@pytest.mark.parametrize(
    ("module", "limit", "read", "line"),
    [
        (lists, "ENTRIES_MAX", lambda text: read_entries(text, "block"), "u{}@x.example"),
        (aliasfile, "KEPT_RECORDS_MAX", lambda text: aliasfile.read_aliases(text, "x.example"), "u{}: ann"),
        (passwdfile, "KEPT_RECORDS_MAX", lambda text: passwdfile.read_passwd(text, "x.example", ""), "u{}:hash"),
    ],
)
def test_an_import_stops_at_its_limit(module, limit: str, read, line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, limit, 3)
    fitting, excess = ("".join(f"{line.format(number)}\n" for number in range(count)) for count in (3, 5))
    assert len(read(fitting * 2)[0]) == 3
    with pytest.raises(CommandError, match="has more than 3"):
        read(excess + "?\n" * 5)
    with pytest.raises(CommandError, match="over 3 lines are invalid"):
        read("?\n" * 5 + excess)
