"""A simple reference for reading DATA with bare line feeds."""

from __future__ import annotations

import re

Result = tuple[str, bytes, bytes]


def loose_reference(data: bytes) -> Result:
    """The same of a client that may end lines with LF: the end first, then line by line."""
    before, end, rest = (b"\r\n" + data).partition(b"\r\n.\r\n")
    if b"\0" in before:
        return "bare", b"", b""
    if not end:
        return "incomplete", b"", b""
    content = bytearray()
    after_crlf = True
    for line in (before + b"\r\n")[2:].split(b"\n")[:-1]:
        text = line.rstrip(b"\r")
        if after_crlf or text.startswith(b".."):
            text = text.removeprefix(b".")
        content += re.sub(rb"\r+", b" ", text) + b"\r\n"
        after_crlf = line.endswith(b"\r")
    return "complete", bytes(content), rest
