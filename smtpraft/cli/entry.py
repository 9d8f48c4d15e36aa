"""The program's entry point: parses the command line, runs one command and returns its exit status (sysexits)."""

import errno
import gc
import os
import sys
from collections.abc import Sequence
from importlib import import_module
lazy from argparse import Namespace
lazy from typing import Final

from smtpraft.client.exits import CommandError, Exit
from smtpraft.client.output import printable, set_output_fallback
lazy from smtpraft.cli.endpoints import Command, with_client
lazy from smtpraft.cli.parser import build_parser

__all__ = ["build_parser", "main"]

_LINKS: Final = {"sendmail": ("sendmail",), "mailq": ("sendmail", "-bp"), "newaliases": ("sendmail", "-bi")}
"""The commands implied when the program is started through a link with one of these traditional names."""
_SERVE: Final = "node.serve:serve"
_RUN_NODES: Final = (
    *(_SERVE, "cli.demo:demo", "tools.bench.run:bench"),
    *("cli.init:init", "cli.members.join:join", "cli.backups.restore:restore"),
)


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command and return its exit status. Without `argv`, `sendmail` may end the process instead."""
    words = list(sys.argv[1:] if argv is None else argv)
    owns_process = argv is None
    if owns_process:
        words = [*_LINKS.get(os.path.basename(sys.argv[0]), ()), *words]
    set_output_fallback()
    try:
        first = words[0] if words else ""
        if first == "sendmail":
            with _CollectorPause(owns_process):
                from smtpraft.cli.sendmail.program import sendmail  # not lazy: it must load inside this block
            status = sendmail(words[1:])
        else:
            with _CollectorPause(owns_process):
                arguments = build_parser(first).parse_args(words)
                if owns_process and arguments.command == _SERVE:
                    _import_aiohttp()
                command = _command_of(arguments)
            status = int(command(arguments))
        if sys.stdout is not None:  # None if stdout is closed: `>&-`
            sys.stdout.flush()
        if first == "sendmail" and owns_process:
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


def _command_of(arguments: Namespace) -> Command:
    """Import and return the function that the parsed command names."""
    if arguments.command in _RUN_NODES and not sys.platform.startswith("linux"):
        raise CommandError(Exit.CONFIG, "a node runs only on Linux: use a container or a virtual machine")
    module, _, name = arguments.command.partition(":")
    function = getattr(import_module(f"smtpraft.{module}"), name)
    needs_client = "endpoints" in arguments and "makes_own_client" not in arguments
    return with_client(function) if needs_client else function


class _CollectorPause:
    """Keeps the garbage collector off the modules that the block imports: searching them takes a tenth of a start."""

    def __init__(self, owns_process: bool) -> None:
        self._owns_process = owns_process

    def __enter__(self) -> None:
        if self._owns_process:
            gc.disable()

    def __exit__(self, *_: object) -> None:
        if self._owns_process:
            gc.freeze()
            gc.enable()


def _import_aiohttp() -> None:
    """Import aiohttp with an empty file of authorities. It would parse the system's twice, for its default contexts.

    Each HTTPS request of a node passes a context of its own. One that did not would trust fewer authorities, not more.
    """
    configured = os.environ.get("SSL_CERT_FILE")
    os.environ["SSL_CERT_FILE"] = os.devnull
    try:
        import_module("aiohttp")
    finally:
        if configured is None:
            del os.environ["SSL_CERT_FILE"]
        else:
            os.environ["SSL_CERT_FILE"] = configured
