"""`make docs`: writes the list of commands in docs/commands.md from the declarations in `smtpraft/cli/parser/`."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from smtpraft.cli.grammar import Subcommand, read
from smtpraft.cli.parser import build_parser
from smtpraft.cli.parser.postfix import EQUIVALENTS

PAGE: Final = Path(__file__).resolve().parents[1] / "docs" / "commands.md"
_COMMANDS_HEAD: Final = "| Task | Command | What it does |\n|---|---|---|\n"
_POSTFIX_HEAD: Final = "| Instead of | Type |\n|---|---|\n"


def rewritten(page: str) -> str:
    """Return `page` with new rows in its tables of commands and of Postfix's commands.

    Raises:
        ValueError: the page lacks the head of a table.
    """
    commands = [
        f"| {'' if place else task} | {_names(command)} | {command.help} |"
        for task, commands in read(build_parser()).tasks.items()
        for place, command in enumerate(commands)
    ]
    postfix = [f"| `{theirs}` | {_with_note(*ours.split('  # '))} |" for theirs, ours in EQUIVALENTS]
    for head, rows in ((_COMMANDS_HEAD, commands), (_POSTFIX_HEAD, postfix)):
        start = page.index(head) + len(head)
        page = page[:start] + "\n".join(rows) + page[page.index("\n\n", start - 1) :]
    return page


def _names(command: Subcommand) -> str:
    actions = ", ".join(below.path[-1] for below in command.subcommands)
    return f"`{command.path[-1]}`" + (f" ({actions})" if actions else "")


def _with_note(line: str, note: str = "") -> str:
    return f"`{line}`" + (f" ({note})" if note else "")
