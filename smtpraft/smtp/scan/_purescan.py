"""Splits SMTP input into commands and content, in pure Python. This is the specification of `_fastscan`.

Only CRLF ends a line. A bare CR, LF or NUL invalidates the whole command line up to its CRLF, so text that a careless
relay let into an address cannot start a new command (RFC 5321 §2.3.8, §4.1.1.4).

In content, such a byte refuses the message at once. Two servers that disagree about line ends see different messages in
the same bytes, which allows SMTP smuggling (CVE-2023-51764 and others). A trusted client (`loose`) may end content
lines with LF. They are converted to CRLF, and still only CRLF.CRLF ends the message, so no bare line end is relayed.

No object is created per line of content.
"""

from __future__ import annotations

import re
from typing import Final

from smtpraft.protocols.mail.lineends import crlf_unstuffed, undecided
from smtpraft.smtp.scan.faults import COMMAND_BYTES_MAX_EXTENDED, BareOctet, LineFault

__all__ = ["CommandLines", "ContentReader", "plain_path"]

_END: Final = b"\r\n.\r\n"
_LINE_WITH_DOT: Final = b"\r\n."
_STARTS_OF_END: Final = (b"\r\n.\r", b"\r\n.", b"\r\n", b"\r")  # longest first
_BLOCK_BYTES: Final = 128 * 1024  # small arrivals are gathered into blocks of this size
_ROOM_BYTES: Final = 64 * 1024

_ATOM: Final = r"[A-Za-z0-9!#$%&'*+/=?^_`{|}~-]+"
_SUBDOMAIN: Final = r"[A-Za-z0-9_](?:[A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"
_PLAIN_PATH: Final = re.compile(rf"<({_ATOM}(?:\.{_ATOM})*)@({_SUBDOMAIN}(?:\.{_SUBDOMAIN})*)>")
_PLAIN_BYTES_MAX: Final = 255  # of a local part, and of a domain (RFC 5321 §4.5.3.1.2)

Command = tuple[bytes, "str | None", int]


def plain_path(text: str) -> tuple[str, str, int] | None:
    """Return (local part, domain, length of the path) if `text` begins with a plain path, else None.

    A plain path is ASCII and has no quotes, route or address literal. None does not mean that the path is invalid:
    `parse_path` decides that.
    """
    match = _PLAIN_PATH.match(text)
    if match is None or len(match[1]) > _PLAIN_BYTES_MAX or len(match[2]) > _PLAIN_BYTES_MAX:
        return None
    return match[1], match[2], match.end()


class CommandLines:
    """Splits input into command lines. The result does not depend on how the input is divided into packets."""

    __slots__ = ("_data", "_discarding", "_position")

    def __init__(self) -> None:
        self._data = b""
        self._position = 0
        self._discarding = False  # the line's fault was reported, and its CRLF has not arrived

    def feed(self, data: bytes) -> None:
        """Append received bytes."""
        if self._position < len(self._data):
            data = self._data[self._position :] + data
        self._data = data
        self._position = 0

    @property
    def is_in_faulty_line(self) -> bool:
        """True if the next input continues a line whose fault has already been reported."""
        return self._discarding

    @property
    def waiting_bytes(self) -> int:
        """The number of buffered bytes that have not been consumed."""
        return len(self._data) - self._position

    def next_command(self) -> Command | LineFault | None:
        """Return the next line as (upper-case verb, argument, line length), or its `LineFault`.

        Return None if more input is needed. The argument is stripped of blanks, and is None if it is not UTF-8. The
        length excludes the CRLF.

        A fault is reported once per line, as soon as it is seen. Otherwise a client that ends its lines with a bare LF
        would wait forever for a reply.
        """
        while True:
            end = self._data.find(b"\r\n", self._position)
            if self._discarding:
                if end < 0:
                    self._keep_last_cr()
                    return None
                self._discarding = False
                self._position = end + 2
                continue
            if end < 0:
                fault = self._unfinished_fault()
                if fault is not None:
                    self._discarding = True
                    self._keep_last_cr()
                return fault
            line = self._data[self._position : end]
            self._position = end + 2
            if b"\n" in line or b"\r" in line or b"\0" in line:
                return LineFault.BARE
            return LineFault.TOO_LONG if len(line) > COMMAND_BYTES_MAX_EXTENDED else _command(line)

    def take_rest(self) -> bytes:
        """Remove and return all buffered bytes, for example because they are message content."""
        rest = self._data[self._position :]
        self._data = b""
        self._position = 0
        return rest

    def _unfinished_fault(self) -> LineFault | None:
        start = self._data[self._position :].removesuffix(b"\r")  # this CR may be the start of the CRLF
        if b"\n" in start or b"\r" in start or b"\0" in start:
            return LineFault.BARE
        return LineFault.TOO_LONG if len(start) > COMMAND_BYTES_MAX_EXTENDED else None

    def _keep_last_cr(self) -> None:
        self._data = b"\r" if self._data.endswith(b"\r", self._position) else b""
        self._position = 0


def _command(line: bytes) -> Command:
    verb, _, argument_bytes = line.partition(b" ")
    try:
        return verb.upper(), argument_bytes.decode().strip(" \t"), len(line)
    except UnicodeDecodeError:
        return verb.upper(), None, len(line)


class ContentReader:
    """Reads the content after DATA. The result does not depend on how the input is divided into packets.

    The content ends at CRLF.CRLF. Lines may have any length: RFC 5321 §4.5.3.1.6 says 1000 bytes, but real mail has
    longer ones. Delivery is responsible for keeping outgoing lines within 998 bytes and CRLF.

    It holds at most `size_max_bytes` plus the current input. A longer message is read to its end and discarded.
    """

    __slots__ = (
        "_blocks",
        "_gathered",
        "_held",
        "_loose",
        "_room",
        "_started",
        "_undecided",
        "ascii",
        "forgotten",
        "rest",
        "size_bytes",
        "size_max_bytes",
    )

    def __init__(self, size_max_bytes: int, loose: bool = False) -> None:
        """If `loose` is true, lines may end with a bare LF, and a bare CR becomes a space."""
        self.size_max_bytes = size_max_bytes
        self.size_bytes = 0
        """The size of the content so far without stuffed dots (as for SIZE, RFC 1870 §5), even if discarded."""
        self.ascii = True
        """True if all bytes so far are ASCII."""
        self.forgotten = False
        """True if the content was dropped (too large, or by `forget`)."""
        self.rest = b""
        """The input after the final dot: the client's next commands."""
        # Start as if after a line end, so that a dot at the very start ends an empty message.
        self._held = b"\r\n"
        self._started = False
        self._loose = loose
        self._undecided = b""  # a line end that is held back because stuffed dots may follow
        self._room: memoryview | None = None
        self._blocks: list[bytes] = []
        self._gathered = bytearray()

    def feed(self, data: bytes) -> bool:
        """Process received bytes. Return True if the content is complete.

        Raises:
            BareOctet: the content has a bare CR, a bare LF or a NUL. No later input can be trusted.
        """
        data = self._held + data
        dot = data.find(_LINE_WITH_DOT)
        if dot >= 0:
            # Nearly always the first dot that begins a line is the last line.
            stuffed = not data.startswith(_END, dot)
            end = data.find(_END, dot) if stuffed else dot
            if end >= 0:
                self.rest = data[end + len(_END) :]
                self._settle(data[: end + 2], stuffed)
                return True
        # Hold back a possible start of the end marker, so that no piece ends inside a CRLF or between CRLF and a dot.
        self._held = next((start for start in _STARTS_OF_END if data.endswith(start)), b"")
        if self._held:
            data = data[: -len(self._held)]
        if data:
            self._settle(data, dot >= 0)
        return False

    def room(self) -> memoryview:
        """Return a buffer of some tens of KiB to receive into. Call `filled` before any other method."""
        if self._room is None:
            self._room = memoryview(bytearray(_ROOM_BYTES))
        return self._room

    def filled(self, count: int) -> bool:
        """Like `feed`, for the first `count` bytes of the buffer that `room` last returned."""
        room = self.room()
        if not 0 <= count <= len(room):
            raise ValueError(f"{count} octets in a room of {len(room)}")
        return self.feed(bytes(room[:count]))

    def forget(self) -> None:
        """Discard the content so far and all that follows, but keep looking for its end."""
        self.forgotten = True
        self._blocks.clear()
        self._gathered = bytearray()

    def take_blocks(self) -> list[bytes]:
        """Remove and return the content of a complete message."""
        blocks = self._blocks
        if self._gathered:
            blocks.append(bytes(self._gathered))
        self._blocks = []
        self._gathered = bytearray()
        return blocks

    def _settle(self, data: bytes, stuffed: bool) -> None:
        line_ends = data.count(b"\r\n")
        if data.count(b"\r") != line_ends or data.count(b"\n") != line_ends or b"\0" in data or self._undecided:
            if not self._loose or b"\0" in data:
                raise BareOctet
            data = self._undecided + data
            self._undecided = undecided(data)
            data = crlf_unstuffed(data.rstrip(b"\r").removesuffix(self._undecided))
        elif stuffed:
            data = data.replace(_LINE_WITH_DOT, b"\r\n")  # RFC 5321 §4.5.2
        if not self._started:
            self._started = True
            data = data[2:]
        self.size_bytes += len(data)
        if self.forgotten:
            return
        if self.size_bytes > self.size_max_bytes:
            self.forget()
            return
        if self.ascii and not data.isascii():
            self.ascii = False
        if len(data) < _BLOCK_BYTES // 4 or self._gathered:
            self._gathered += data
            if len(self._gathered) >= _BLOCK_BYTES:
                self._blocks.append(bytes(self._gathered))
                self._gathered = bytearray()
        else:
            self._blocks.append(data)
