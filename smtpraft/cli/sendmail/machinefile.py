"""Reads the optional files that configure `sendmail`, as editors save them. A file's fault never stops a message."""

from collections.abc import Callable
lazy from typing import Final

from smtpraft.runtime.keyfiles.files import MissingFile, UnusableFile, as_utf8, read_file

BYTES_MAX: Final = 16 * 1024 * 1024


def read_machine_file(path: str, warn: Callable[[str], None]) -> str:
    """Return the text of a file, or "" if it is missing or, with a warning, unreadable. It need not be valid UTF-8."""
    try:
        return as_utf8(read_file(path, BYTES_MAX)).decode("utf-8", "surrogateescape")
    except MissingFile:
        return ""
    except UnusableFile as error:
        warn(f"not used: {error}")
        return ""
