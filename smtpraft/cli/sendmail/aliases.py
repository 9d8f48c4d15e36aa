"""Expands local names such as `root` through /etc/aliases (aliases(5), Debian Policy §11.6).

    root: ann@example.org, joe      a recipient without a domain, or at a name of this machine, is looked up recursively
    webmaster: root   # or Joe      a line that begins with white space continues the last; # begins a comment

Commands, files and `:include:` need local delivery. They are not used, and a message for their alias gets a warning.
The file is read for each message, so `newaliases` only prints all warnings. A name that it lacks is looked up in
/etc/smtpraft/aliases, where `smtpraft setup` puts `root`.
"""

import re
from collections.abc import Callable, Iterable, Iterator
lazy from typing import Final

from smtpraft.cli.sendmail.machinefile import read_machine_file
from smtpraft.client import local_node
from smtpraft.protocols.mail.aliastext import ENTRY, logical_lines, read_addresses
from smtpraft.protocols.mail.hostdomain import is_own_name
from smtpraft.protocols.mail.mailbox import split, unquoted

FILE: Final = "/etc/aliases"
_COMMENT: Final = re.compile(r'("[^"\n]*+"|\([^()\n]*+\))|(?<![^\s,:])#.*')  # a word's first #, unless it is enclosed


class _Entry:
    def __init__(self, place: str, targets: str | None) -> None:
        self.place: Final = place
        """The file and the line number."""
        self.targets: Final = targets
        """None if the line has no colon."""


class MachineAliases:
    """The aliases of this machine, whose name is `hostname`. `warn` is called for all that is not used."""

    def __init__(self, hostname: str, warn: Callable[[str], None]) -> None:
        self._hostname = hostname
        self._warn = warn
        self._files = [_entries(path, warn) for path in (FILE, f"{local_node.ETC}/{local_node.ALIASES_FILE}")]
        self._targets: dict[str, list[str]] = {}

    def expanded(self, addresses: Iterable[str]) -> list[str]:
        """Return `addresses` with aliases expanded and duplicates removed."""
        return list(dict.fromkeys(found for address in addresses for found in self._resolved(address, frozenset(), "")))

    def check(self) -> None:
        """Warn of all that is not used."""
        for entries in self._files:
            for name in entries:
                self._targets_of(name)

    def _resolved(self, address: str, through: frozenset[str], outside: str) -> Iterator[str]:
        """Yield the recipients for `address`, which was reached through the aliases `through`.

        A circle ends at `outside`, its last target with a domain: with `postmaster: root` and
        `root: postmaster@example.org`, that address is a mailbox, even if this machine calls itself example.org.
        """
        name = self._name_of(address)
        if through and split(address)[1]:
            outside = address
        if name in through:
            yield outside or address
        elif targets := self._targets_of(name):
            for each in targets:
                yield from self._resolved(each, through | {name}, outside)
        else:
            yield address

    def _name_of(self, address: str) -> str:
        """Return the name under which `address` is looked up."""
        local_part, domain = split(address.lower())
        name = unquoted(local_part)
        if not domain:
            return name
        is_local = not self._has(address.lower()) and self._has(name) and is_own_name(domain, self._hostname)
        return name if is_local else address.lower()

    def _has(self, name: str) -> bool:
        return any(name in entries for entries in self._files)

    def _targets_of(self, name: str) -> list[str]:
        """Return the addresses of the first file that has any for `name`. Within a file, the last line counts."""
        if name not in self._targets:
            found = (self._read(name, entries[name]) for entries in self._files if name in entries)
            self._targets[name] = next(filter(None, found), [])
        return self._targets[name]

    def _read(self, name: str, entries: list[_Entry]) -> list[str]:
        used = next((entry for entry in reversed(entries) if entry.targets is not None), None)
        addresses: list[str] = []
        for entry in entries:
            if entry.targets is None:
                problems = ["write NAME: ADDRESS"]
            elif entry is not used:
                problems = ["a later line has the same name"]
            else:
                addresses, problems = read_addresses(entry.targets)
                problems = problems if problems or addresses else ["it names no address"]
            for problem in problems:
                self._warn(f"{entry.place}: not used for {name}: {problem}")
        return addresses


def _entries(path: str, warn: Callable[[str], None]) -> dict[str, list[_Entry]]:
    """Return the entries of a file, by their names in lower case."""
    found: dict[str, list[_Entry]] = {}
    for number, line in logical_lines(_COMMENT.sub(r"\1", read_machine_file(path, warn))):
        entry = ENTRY.match(line)
        name = (entry["name"] if entry else line.split()[0]).strip('"').lower()
        targets = entry["targets"] if entry and entry["colon"] else None
        found.setdefault(name, []).append(_Entry(f"{path}:{number}", targets))
    return found
