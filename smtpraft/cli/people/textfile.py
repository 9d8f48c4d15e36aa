"""Reads small text files as editors save them: UTF-8 or UTF-16, with a byte-order mark, with any line endings."""

from __future__ import annotations

import codecs
import sys
from pathlib import Path
from typing import Final

from smtpraft.client.exits import CommandError, Exit

_MARKS: Final = ((codecs.BOM_UTF8, "utf-8"), (codecs.BOM_UTF16_LE, "utf-16-le"), (codecs.BOM_UTF16_BE, "utf-16-be"))


def read_text(path: str, bytes_max: int) -> str:
    """Return the text of a file (`-` is stdin), with LF line endings.

    Raises:
        CommandError: the file is unreadable, too long or badly encoded. The error never quotes its content.
    """
    where = "stdin" if path == "-" else path
    if path == "-" and sys.stdin is None:
        raise CommandError(Exit.USAGE, "- reads stdin, which is closed")
    try:
        if path == "-":
            data = sys.stdin.buffer.read(bytes_max + 1)
        else:
            with Path(path).open("rb") as file:
                data = file.read(bytes_max + 1)
    except OSError as error:
        raise CommandError(Exit.DATA, f"{where}: {error.strerror or 'cannot be read'}") from None
    if len(data) > bytes_max:
        raise CommandError(Exit.DATA, f"{where}: it is longer than {bytes_max} bytes")
    mark, encoding = next(((mark, name) for mark, name in _MARKS if data.startswith(mark)), (b"", "utf-8"))
    try:
        text = data.removeprefix(mark).decode(encoding)
    except UnicodeDecodeError:
        raise CommandError(Exit.DATA, f"{where}: save it as UTF-8") from None
    return text.replace("\r\n", "\n").replace("\r", "\n")
