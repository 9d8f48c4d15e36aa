"""The options shared by all commands that call the admin API, and the `ApiClient` built from them."""

from __future__ import annotations

import argparse
import math
import os
from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from smtpraft.client.api import ApiClient

Command = Callable[[argparse.Namespace], int]


def add_client_options(parser: argparse.ArgumentParser, timeout_s: float) -> None:
    """Add the connection options to `parser`, with `timeout_s` as the default timeout.

    Each default timeout needs its own parent parser, because argparse shares a parent's defaults with its children.
    """
    parser.add_argument(
        "--endpoints",
        metavar="HOST:PORT,…",
        help="admin API addresses; a local port, https://… and unix:PATH work too (SMTPRAFT_ENDPOINTS; default: the "
        "local node)",
    )
    parser.add_argument(
        "-c",
        "--config",
        metavar="FILE",
        help="use the node that this file configures (SMTPRAFT_CONFIG, /etc/smtpraft/*.toml)",
    )
    for name, text in (
        ("cacert", "CA certificate to trust"),
        ("cert", "client certificate"),
        ("key", "key of the client certificate"),
    ):
        description = f"for https endpoints: {text} (SMTPRAFT_{name.upper()})"
        parser.add_argument(f"--{name}", dest=f"tls_{name}", metavar="FILE", help=description)
    parser.add_argument("--token-file", metavar="FILE", help="bearer token of the admin API (SMTPRAFT_TOKEN_FILE)")
    parser.add_argument(
        "--command-timeout",
        metavar="S",
        type=seconds,
        default=timeout_s,
        help=f"request timeout in seconds ({timeout_s:g})",
    )


def with_client(command: Callable[[ApiClient, argparse.Namespace], int]) -> Command:
    """Wrap `command` so that it is called with an `ApiClient` built from the parsed options."""
    return lambda arguments: command(client_of(arguments), arguments)


def client_of(arguments: argparse.Namespace) -> ApiClient:
    """Return the `ApiClient` for the parsed options.

    Raises:
        CommandError: the configuration file or the token file cannot be used.
    """
    from smtpraft.client.api import ApiClient, endpoints_from, tls_from, token_from

    endpoints, token_file = endpoints_from(arguments.endpoints, arguments.config)
    token, note = token_from(arguments.token_file, token_file)
    return ApiClient(
        endpoints,
        arguments.command_timeout,
        token,
        tls_from(arguments.tls_cacert, arguments.tls_cert, arguments.tls_key),
        note,
        token_named=bool(arguments.token_file or os.environ.get("SMTPRAFT_TOKEN_FILE")),
    )


def seconds(text: str) -> float:
    """Parse a command-line argument as a number of seconds.

    Raises:
        ArgumentTypeError: the text is not a positive number, or is more than a day.
    """
    try:
        value = float(text)
    except ValueError:
        value = math.nan
    if not 0 < value <= 86_400:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number of seconds above 0 and at most 86400")
    return value
