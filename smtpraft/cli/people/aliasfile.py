"""Aliases as other mail servers keep them in files.

    root: ann, bert@example.com          /etc/aliases: names of this machine, aliases(5)
    info@example.org  ann, bert          Postfix's virtual(5)

Lines that begin with blanks go on with the one before; # begins a comment. What is no address (programs, files, lists
in other files) is named in `left_out`: nothing is dropped in silence.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from smtpraft.cli.sendmail.addresses import read_list
from smtpraft.mail.mailbox import canonical_address, complete

_ENTRY: Final = re.compile(r'(?P<name>"[^"]*"(?:@[^\s:]+)?|[^\s:"]+)(?P<colon>\s*:)?(?P<targets>.*)', re.DOTALL)
_PART: Final = re.compile(r'(?:[^",]|"(?:[^"\\]|\\.)*"?)+')
_KINDS: Final = {"|": "a program", "/": "a file", ":": "a list in a file, or a command"}


class AliasFile(NamedTuple):
    """What is in such a file."""

    aliases: dict[str, list[str]]
    """Name -> targets, all with a domain."""
    left_out: list[str]
    """What could not be taken over, and why; each begins with the number of its line."""


def read_aliases(text: str, domain: str) -> AliasFile:
    """Return the aliases in `text`; names without a domain are of `domain`."""
    found = AliasFile({}, [])
    first_lines: dict[str, int] = {}
    for number, line in _entries(text):
        entry = _ENTRY.match(line)
        if entry is None or not entry["targets"].strip() or not (entry["colon"] or "@" in entry["name"]):
            found.left_out.append(f"{number}: {line.split()[0]} leads to no address")
            continue
        name = entry["name"].strip('"') if entry["name"].endswith('"') else entry["name"]
        name = complete(name, domain)
        earlier = first_lines.setdefault(canonical_address(name), number)
        if earlier != number:
            found.left_out.append(f"{number}: {name} stands in line {earlier} already")
            continue
        targets = []
        for part in filter(None, map(str.strip, _PART.findall(entry["targets"]))):
            if kind := _KINDS.get(part.strip('" ')[:1]):
                found.left_out.append(f"{number}: {name}: {part} is {kind}")
                continue
            addresses, unreadable = read_list(part.removeprefix("\\"))
            targets += [complete(address.address, domain) for address in addresses]
            found.left_out.extend(f"{number}: {name}: {piece} is no address" for piece in unreadable)
        if targets:
            found.aliases[name] = targets
    return found


def _entries(text: str) -> Iterator[tuple[int, str]]:
    """Yield the number of each entry's first line, and all its lines as one."""
    begin, parts = 0, list[str]()
    for number, line in enumerate(text.split("\n"), 1):
        if not line.strip() or line.lstrip().startswith("#"):
            continue
        if not line[0].isspace() or not parts:
            if parts:
                yield begin, " ".join(parts)
            begin, parts = number, []
        parts.append(line.strip())
    if parts:
        yield begin, " ".join(parts)
