"""Expands local names such as `root` through /etc/aliases (aliases(5), Debian Policy §11.6).

    root: ann@example.org, joe      every recipient without a domain is looked up, recursively
    webmaster: root                 a line that begins with white space continues the last; # begins a comment

Commands, files and `:include:` need local delivery and are ignored. The file is read for each message, so `newaliases`
has nothing to do. A name that it lacks is looked up in /etc/smtpraft/aliases, where `smtpraft setup` puts `root`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final

from smtpraft.admin.client import local_node
from smtpraft.protocols.mail.addresslist import read_list

FILE: Final = Path("/etc/aliases")
_ENTRY: Final = re.compile(r'("[^"]*"|[^\s:#"]+)\s*:(.*)', re.DOTALL)
_DELIVERY: Final = re.compile(r'\s*"?\s*(?:[|/]|:include:)')


def machine_aliases() -> dict[str, list[str]]:
    """Return the aliases of both files."""
    return read_aliases(local_node.ETC / local_node.ALIASES_FILE) | {
        name: to for name, to in read_aliases(FILE).items() if to
    }


def read_aliases(path: Path) -> dict[str, list[str]]:
    """Return the addresses of each alias, by its name in lower case. The result is empty if the file is unreadable."""
    try:
        text = path.read_text("utf-8", "surrogateescape")
    except OSError:
        return {}
    lines = "\n".join(line for line in text.splitlines() if not line.lstrip().startswith("#"))
    aliases = {}
    for entry in re.split(r"\n(?!\s)", lines):
        if match := _ENTRY.match(entry):
            parts = [part for part in match[2].split(",") if not _DELIVERY.match(part)]
            aliases[match[1].strip('"').lower()] = [found.address for found in read_list(",".join(parts))[0]]
    return aliases


def expanded(addresses: Iterable[str], aliases: Mapping[str, list[str]]) -> list[str]:
    """Return `addresses` with aliases expanded and duplicates removed. An alias that leads back to itself is kept."""

    def resolve(address: str, through: frozenset[str]) -> Iterator[str]:
        name = address.lower()
        if name in through or not aliases.get(name):
            yield address
            return
        for each in aliases[name]:
            yield from resolve(each, through | {name})

    return list(dict.fromkeys(found for address in addresses for found in resolve(address, frozenset())))
