"""The program's entry point: parses the command line, runs one command and returns its exit status (sysexits)."""

from __future__ import annotations

import errno
import gc
import os
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from smtpraft.admin.client.exits import CommandError, Exit
from smtpraft.admin.client.output import printable, set_output_fallback

if TYPE_CHECKING:
    from argparse import Namespace

    from smtpraft.cli.reference.grammar import DeclaredParser

__all__ = ["build_parser", "main"]

_LINKS: Final = {"sendmail": ("sendmail",), "mailq": ("sendmail", "-bp"), "newaliases": ("sendmail", "-bi")}
"""The commands implied when the program is started through a link with one of these traditional names."""
_RUN_NODES: Final = (
    *("node.serve:serve", "cli.demo:demo", "tools.bench.run:bench"),
    *("cli.init:init", "cli.members.join:join", "cli.backups.restore:restore"),
)


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command and return its exit status. Without `argv`, `sendmail` may end the process instead."""
    words = list(sys.argv[1:] if argv is None else argv)
    if argv is None:
        words = [*_LINKS.get(os.path.basename(sys.argv[0]), ()), *words]
    set_output_fallback()
    try:
        first = words[0] if words else ""
        if first == "sendmail":
            status = _sendmail(words[1:], owns_process=argv is None)
        else:
            status = run(build_parser(first).parse_args(words))
        if sys.stdout is not None:  # None if stdout is closed: `>&-`
            sys.stdout.flush()
        if first == "sendmail" and argv is None:
            os._exit(status)  # all is written, and the interpreter would take milliseconds to free its modules
        return status
    except CommandError as error:
        for line in error.lines:
            print(f"smtpraft: {printable(line)}", file=sys.stderr)
        return int(error.status)
    except KeyboardInterrupt:
        return 130
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # the reader closed the pipe: `| head`
        return 141
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # or the flush at exit would fail again
        print(f"smtpraft: cannot write the output: {error.strerror}", file=sys.stderr)
        return int(Exit.FAILED)


def build_parser(first_word: str = "") -> DeclaredParser:
    """Return `parser.build_parser(first_word)`. The module is imported only here: `sendmail` does not need it."""
    from smtpraft.cli import parser

    return parser.build_parser(first_word)


def run(arguments: Namespace) -> int:
    """Import and call the function that the parsed command names; return its exit status."""
    from pkgutil import resolve_name

    from smtpraft.cli.endpoints import with_client

    if arguments.command in _RUN_NODES and not sys.platform.startswith("linux"):
        raise CommandError(Exit.CONFIG, "a node runs only on Linux: use a container or a virtual machine")
    function = resolve_name(f"smtpraft.{arguments.command}")
    if "endpoints" in arguments and "makes_own_client" not in arguments:
        function = with_client(function)
    return int(function(arguments))


def _sendmail(words: Sequence[str], *, owns_process: bool) -> int:
    # Keep the garbage collector off the modules: to search them again and again takes up to a tenth of a call.
    if owns_process:
        gc.disable()
    from smtpraft.cli.sendmail.program import sendmail

    if owns_process:
        gc.freeze()
        gc.enable()
    return sendmail(words)
