"""The options and the value types that several commands share. `cli.endpoints` reads the connection options."""

from __future__ import annotations

import math
import re
from argparse import ArgumentParser, ArgumentTypeError
from collections.abc import Callable
from typing import Final

from smtpraft.cli.reference.grammar import CONNECTION

STYLES: Final = ("simple", "table", "json")
_TIMEOUT_S: Final = 5.0
_AGE: Final = r"([0-9]{1,9}(?:\.[0-9]{1,9})?) ?(s|m|min|h|d|w)"
_UNIT_S: Final = {"s": 1, "m": 60, "min": 60, "h": 3600, "d": 86_400, "w": 604_800}


def output(parser: ArgumentParser) -> None:
    """Add the choice of the output format."""
    parser.add_argument(
        "-w", "--write-out", metavar="FORMAT", choices=STYLES, default="simple", help="simple, table or json (simple)"
    )


def remote(
    parser: ArgumentParser, timeout_s: float = _TIMEOUT_S, config_type: Callable[[str], str] | None = None
) -> None:
    """Add the options of a command that calls the admin API."""
    output(parser)
    add = parser.add_argument_group(CONNECTION).add_argument
    add(
        "--endpoints",
        metavar="HOST:PORT,…",
        type=named,
        help="admin API addresses; a local port, https://… and unix:PATH work too (SMTPRAFT_ENDPOINTS)",
    )
    add(
        "-c",
        "--config",
        metavar="FILE",
        type=config_type or named,
        help="use the node that this file configures (SMTPRAFT_CONFIG)",
    )
    add("--token-file", metavar="FILE", help="bearer token of the admin API (SMTPRAFT_TOKEN_FILE)")
    for name, text in (
        ("cacert", "CA certificate to trust"),
        ("cert", "client certificate"),
        ("key", "key of the client certificate"),
    ):
        description = f"for https endpoints: {text} (SMTPRAFT_{name.upper()})"
        add(f"--{name}", dest=f"tls_{name}", metavar="FILE", help=description)
    add(
        "--command-timeout",
        metavar="S",
        type=seconds,
        default=timeout_s,
        help=f"request timeout in seconds ({_TIMEOUT_S:g}; up to 75 for commands that take longer)",
    )


def slow_remote(timeout_s: float) -> Callable[[ArgumentParser], None]:
    """Return `remote` with a longer default timeout."""
    return lambda parser: remote(parser, timeout_s)


def named(text: str) -> str:
    """Return `text` unless it names nothing: an unset variable in a script must not select the default."""
    if not text.replace(",", "").strip():
        raise ArgumentTypeError("it is empty; give it a value, or leave it out")
    return text


def positive(text: str) -> int:
    """Parse a whole number above 0. Raises ArgumentTypeError."""
    if not text.isascii() or not text.isdigit() or not 0 < int(text[:10]) < 1_000_000_000:
        raise ArgumentTypeError(f"{text!r} is not a whole number above 0")
    return int(text)


def seconds(text: str) -> float:
    """Parse a number of seconds above 0 and at most a day. Raises ArgumentTypeError."""
    try:
        value = float(text)
    except ValueError:
        value = math.nan
    if not 0 < value <= 86_400:
        raise ArgumentTypeError(f"{text!r} is not a number of seconds above 0 and at most 86400")
    return value


def age_s(text: str) -> float | None:
    """Return the seconds of an age such as 30m, 2h or 7d; None for any other text."""
    age = re.fullmatch(_AGE, text.strip())
    return float(age[1]) * _UNIT_S[age[2]] if age else None
