"""`smtpraft help [COMMAND | TOPIC]`."""

from __future__ import annotations

from argparse import Namespace

from smtpraft.cli.grammar import read
from smtpraft.cli.parser import build_parser
from smtpraft.cli.parser.helptext import SETTINGS_HELP, command_help, connection_help, postfix_help
from smtpraft.cli.parser.mistakes import unknown_command
from smtpraft.cli.parser.postfix import ALIASES, equivalents
from smtpraft.client.exits import CommandError, Exit


def show_help(arguments: Namespace) -> int:
    """Print the help of the program, of a command or of a topic.

    Raises:
        CommandError: USAGE, if there is no such command.
    """
    print(_text(arguments.words), end="")
    return Exit.OK


def _text(words: list[str]) -> str:
    command = read(build_parser())
    if words == ["connection"]:
        return connection_help(command)
    if words == ["settings"]:
        return SETTINGS_HELP
    if words == ["postfix"]:
        return postfix_help()
    if words and words[0] in ALIASES:
        words = list(ALIASES[words[0]])
    if words and (rows := equivalents(words)):
        return postfix_help(rows)
    for word in words:
        if not command.subcommands:
            break
        if (below := next((each for each in command.subcommands if each.path[-1] == word), None)) is None:
            raise CommandError(Exit.USAGE, *unknown_command(command, [word]))
        command = below
    return command_help(command)
