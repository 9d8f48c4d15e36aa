"""The input errors that both implementations of the scanners report."""

from __future__ import annotations

import enum
from typing import Final

COMMAND_BYTES_MAX_EXTENDED: Final = 2048  # MAIL and RCPT: long and non-ASCII addresses, parameters (RFC 6531 §3.4)


class LineFault(enum.Enum):
    """The reason why a line is not a valid command."""

    BARE = "bare CR, LF or NUL in a command"
    TOO_LONG = "line too long"


class BareOctet(ValueError):
    """The content holds a CR without LF, an LF without CR, or a NUL."""
