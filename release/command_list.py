"""`make docs`: writes the manual's two tables of commands from the declarations in `smtpraft/cli/parser/`."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from smtpraft.cli.parser import build_parser
from smtpraft.cli.parser.postfix import EQUIVALENTS
from smtpraft.cli.reference.grammar import Subcommand, read

PAGE: Final = Path(__file__).resolve().parents[1] / "docs" / "commands.md"
POSTFIX_PAGE: Final = PAGE.with_name("from-postfix.md")
_COMMANDS_HEAD: Final = "| Task | Command | What it does |\n|---|---|---|\n"
_POSTFIX_HEAD: Final = "| Instead of | Type |\n|---|---|\n"


def rewritten(page: str) -> str:
    """Return `page` with new rows in its table of commands."""
    rows = [
        f"| {'' if place else task} | {_names(command)} | {command.help} |"
        for task, commands in read(build_parser()).tasks.items()
        for place, command in enumerate(commands)
    ]
    return _with_rows(page, _COMMANDS_HEAD, rows)


def postfix_rewritten(page: str) -> str:
    """Return `page` with new rows in its table of Postfix's commands."""
    rows = [f"| `{theirs}` | {_with_note(*ours.split('  # '))} |" for theirs, ours in EQUIVALENTS]
    return _with_rows(page, _POSTFIX_HEAD, rows)


def _with_rows(page: str, head: str, rows: list[str]) -> str:
    """Replace the rows of the table that begins with `head`.

    Raises:
        ValueError: the page has no such table.
    """
    start = page.index(head) + len(head)
    return page[:start] + "\n".join(rows) + page[page.index("\n\n", start - 1) :]


def _names(command: Subcommand) -> str:
    actions = ", ".join(below.path[-1] for below in command.subcommands)
    return f"`{command.path[-1]}`" + (f" ({actions})" if actions else "")


def _with_note(line: str, note: str = "") -> str:
    return f"`{line}`" + (f" ({note})" if note else "")
