"""`smtpraft manual`: generates the man page from the argument parser."""

from __future__ import annotations

import argparse
from collections.abc import Iterable
from typing import Final

from smtpraft._version import __version__
from smtpraft.cli.parser import build_parser
from smtpraft.cli.parser.helptext import HTML_MANUAL
from smtpraft.cli.parser.postfix import EQUIVALENTS
from smtpraft.cli.reference.grammar import (
    CONNECTION_DETAILS,
    DeclaredParser,
    Option,
    Subcommand,
    connection_options,
    read,
    walk,
)
from smtpraft.client.exits import Exit

_STATUSES: Final = (
    ("0", "success"),
    ("1", "failure"),
    ("64", "invalid command line"),
    ("65", "invalid input"),
    ("67", "no such message, key, node, user, alias or ban"),
    ("69", "no node answers, or a port or a directory is in use"),
    ("70", "the node had to stop; its log says why"),
    ("75", "temporary failure: no majority, or a timeout; try again"),
    ("78", "an operator must fix a setting, a secret or a data directory"),
)
_VARIABLES: Final = (
    ("SMTPRAFT_CONFIG", "the configuration, if --config is not given"),
    ("SMTPRAFT_SECTION__KEY", "one setting, instead of the one in the file"),
    ("SMTPRAFT_ENDPOINTS", "addresses of the admin API, separated by commas"),
    ("SMTPRAFT_TOKEN_FILE", "the file with its bearer token"),
    ("SMTPRAFT_PURE=1", "run without the compiled extensions: correct, but slow"),
    ("SMTPRAFT_LANE=0", "run without the compiled fast path: for comparison, or if it has a defect"),
)


def manual(arguments: argparse.Namespace) -> int:
    """Print the man page."""
    print(page(build_parser()), end="")
    return Exit.OK


def page(parser: DeclaredParser) -> str:
    """Return the man page as troff source."""
    root = read(parser)
    lines = [
        f'.TH SMTPRAFT 1 "" "smtpraft {__version__}" "User Commands"',
        ".SH NAME",
        r"smtpraft \- a highly available SMTP server",
        ".SH SYNOPSIS",
        r".B smtpraft",
        r".I COMMAND",
        r"[\fIoptions\fR]",
        ".SH DESCRIPTION",
        "Several nodes receive mail together; a message is answered 250 only when it is synced to disk",
        "on a majority of them.",
        r".B smtpraft serve",
        "runs a node; the other commands inspect and change nodes through their admin API.",
    ]
    for task, commands in root.tasks.items():
        lines.append(f".SH COMMANDS: {task.upper()}")
        lines += [line for first in commands for command in walk(first) for line in _command(command)]
    lines += [".SH CONNECTION OPTIONS", _plain(CONNECTION_DETAILS), *_options(connection_options(root))]
    for title, rows in (("INSTEAD OF POSTFIX", EQUIVALENTS), ("EXIT STATUS", _STATUSES), ("ENVIRONMENT", _VARIABLES)):
        lines += [f".SH {title}", *(line for name, text in rows for line in (".TP", _bold(name), _plain(text)))]
    lines += [".SH SEE ALSO", _bold("smtpraft help manual"), "lists the pages of the manual."]
    lines += [".PP", "The Debian package has them as HTML:", ".br", _plain(HTML_MANUAL)]
    return "\n".join(lines) + "\n"


def _command(command: Subcommand) -> list[str]:
    lines = [".SS " + " ".join(command.path)]
    if command.is_group:
        return [*lines, _plain(command.description)]
    synopsis = [*command.synopsis, *(["[connection options]"] if command.connects else [])]
    lines += [" ".join([_bold(command.name), *map(_escape, synopsis)]), ".PP", _plain(command.description)]
    for word in command.positionals:
        lines += [".TP", f"\\fI{_escape(word.name)}\\fR", _plain(word.help)]
    examples = [_plain(line).replace("'", "\\(aq") for example in command.examples for line in example.splitlines()]
    return [*lines, *_options(command.own_options), ".PP", "Examples:", ".RS", ".nf", *examples, ".fi", ".RE"]


def _options(options: Iterable[Option]) -> list[str]:
    return [line for option in options for line in (".TP", _option(option), _plain(option.help))]


def _option(option: Option) -> str:
    names = ", ".join(_bold(name) for name in option.names)
    return f"{names} \\fI{_escape(option.value)}\\fR" if option.value else names


def _bold(text: str) -> str:
    return f"\\fB{_escape(text)}\\fR"


def _escape(text: str) -> str:
    return text.replace("\\", "\\e").replace("-", "\\-").replace("…", "...")


def _plain(text: str) -> str:
    """Escape a line of text so that troff does not take a leading dot or quote for a request."""
    text = _escape(text)
    return "\\&" + text if text[:1] in (".", "'") else text
