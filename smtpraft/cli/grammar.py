"""The command-line grammar as data, for completions and the man page. Standard library only: the build imports it."""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Option:
    """A command-line option. `value` names its argument ("" if it takes none); `choices` lists the allowed values."""

    names: tuple[str, ...]
    value: str
    choices: tuple[str, ...]
    help: str


@dataclass(frozen=True, slots=True)
class Positional:
    """A positional argument. If `many`, it may be repeated; if `optional`, it may be omitted."""

    name: str
    choices: tuple[str, ...]
    optional: bool
    many: bool
    help: str


@dataclass(frozen=True, slots=True)
class Subcommand:
    """A command. `path` is the words after `smtpraft`. It has either subcommands or positionals."""

    path: tuple[str, ...]
    help: str
    options: tuple[Option, ...]
    positionals: tuple[Positional, ...]
    subcommands: tuple[Subcommand, ...]


def read(parser: argparse.ArgumentParser, path: tuple[str, ...] = (), text: str = "") -> Subcommand:
    """Return the grammar of `parser`, including all its subcommands."""
    options: list[Option] = []
    positionals: list[Positional] = []
    subcommands: list[Subcommand] = []
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            helps = {choice.dest: choice.help or "" for choice in action._choices_actions}
            for name, below in action.choices.items():
                if name in helps:
                    subcommands.append(read(below, (*path, name), _text(below, helps[name])))
            continue
        if action.help == argparse.SUPPRESS:
            continue
        choices = tuple(map(str, action.choices)) if action.choices is not None else ()
        if len(choices) > 20:
            choices = ()
        if action.option_strings:
            takes = action.nargs != 0
            value = _metavar(action, choices) if takes else ""
            options.append(Option(tuple(action.option_strings), value, choices, _text(parser, action.help, action)))
        else:
            many = action.nargs in ("*", "+")
            optional = action.nargs in ("*", "?")
            positionals.append(
                Positional(_metavar(action, ()), choices, optional, many, _text(parser, action.help, action))
            )
    return Subcommand(path, text, tuple(options), tuple(positionals), tuple(subcommands))


def walk(command: Subcommand) -> Iterator[Subcommand]:
    """Yield `command` and all its subcommands, recursively, in the order of the help text."""
    yield command
    for below in command.subcommands:
        yield from walk(below)


def _metavar(action: argparse.Action, choices: Sequence[str]) -> str:
    if isinstance(action.metavar, str):
        return action.metavar
    return "|".join(choices) if choices else action.dest.upper()


def _text(parser: argparse.ArgumentParser, text: str | None, action: argparse.Action | None = None) -> str:
    if not text:
        return ""
    facts = {"prog": parser.prog} | (vars(action) if action is not None else {})
    return text % facts
