"""The syntax of aliases(5) and of Postfix's tables, for `sendmail` and the imports. Standard library only.

A line that begins with white space continues the previous line, and one that begins with # is a comment.
"""

import re
from collections.abc import Iterator

from smtpraft.protocols.mail.addresslist import read_list

TYPE_CHECKING = False  # `sendmail` loads this module, and does without `typing`
if TYPE_CHECKING:
    from typing import Final

ENTRY: Final = re.compile(r'(?P<name>"[^"]*"(?:@[^\s:]+)?|[^\s:"]+)(?P<colon>\s*:)?(?P<targets>.*)', re.DOTALL)
_PART: Final = r'(?:[^",]|"(?:[^"\\]|\\.)*"?)+'  # this and the next are compiled only for an alias in use
_WORD: Final = r'(?:[^"\s]|"(?:[^"\\]|\\.)*"?)+'
_KINDS: Final = {"|": "a program", "/": "a file", ":": "a list in a file, or a command"}


def read_addresses(text: str) -> tuple[list[str], list[str]]:
    """Return the addresses among an entry's targets, which may lack a domain, and a message for each other target."""
    targets, problems = [], []
    for part in _targets(text):
        if kind := _kind(part):
            problems.append(f"{part} is {kind}")
            continue
        addresses, unreadable = read_list(part.removeprefix("\\"))
        targets += [address.address for address in addresses]
        problems += [f"{piece} is not an address" for piece in unreadable]
    return targets, problems


def _targets(text: str) -> Iterator[str]:
    """Split an entry's targets at commas and blanks. A command, or an address with a display name, stays whole."""
    for part in filter(None, map(str.strip, re.findall(_PART, text))):
        words = re.findall(_WORD, part)
        if "<" in part or "(" in part or any(_kind(word) or word[0] in "#@" or word[-1] == "@" for word in words):
            yield part
        else:
            yield from words


def _kind(target: str) -> str:
    """Describe a target that is a program, a file or an include; return "" for any other."""
    return _KINDS.get(target.strip('" ')[:1], "")


def logical_lines(text: str) -> Iterator[tuple[int, str]]:
    """Yield (first line number, text) for each entry, with its continuation lines joined."""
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
