"""Splits SMTP input into commands and content.

Only CRLF ends a line. A bare CR, LF or NUL invalidates the whole command line up to its CRLF, so text that a careless
relay let into an address cannot start a new command (RFC 5321 §2.3.8, §4.1.1.4).

In content, such bytes are repaired for every client (`body.unstuffed`), and only CRLF.CRLF ends the message. Checks,
rules, filters, signatures and the next server all see the repaired text. So no two of them can disagree about its
lines, which would allow SMTP smuggling (CVE-2023-51764 and others) or hide a forged field.

No object is created per line of content.
"""

import enum
import re
from typing import Final

from smtpraft.protocols.mail.body import find_end, unstuffed

COMMAND_BYTES_MAX_EXTENDED: Final = 2048  # MAIL and RCPT: long and non-ASCII addresses, parameters (RFC 6531 §3.4)

_END: Final = b"\r\n.\r\n"
_UNDECIDED: Final = (b"\r\n.\r", b"\r\n.", b"\r\n", b"\n.", b"\r", b"\n")  # longest first
_BLOCK_BYTES: Final = 128 * 1024  # small arrivals are gathered into blocks of this size


_ATOM: Final = r"[A-Za-z0-9!#$%&'*+/=?^_`{|}~-]++"
_SUBDOMAIN: Final = r"(?!-)[A-Za-z0-9_-]{1,63}+(?<!-)"
_PLAIN_PATH: Final = re.compile(rf"<({_ATOM}(?:\.{_ATOM})*)@({_SUBDOMAIN}(?:\.{_SUBDOMAIN})*)>")
_PLAIN_BYTES_MAX: Final = 255  # of a local part, and of a domain (RFC 5321 §4.5.3.1.2)

Command = tuple[bytes, "str | None", int]


class LineFault(enum.Enum):
    """The reason why a line is not a valid command."""

    BARE = "bare CR, LF or NUL in a command"
    TOO_LONG = "line too long"


def plain_path(text: str) -> tuple[str, str, int] | None:
    """Return (local part, domain, length of the path) if `text` begins with a plain path, else None.

    A plain path is ASCII and has no quotes, route or address literal. None does not mean that the path is invalid:
    `parse_path` decides that.
    """
    match = _PLAIN_PATH.match(text)
    if match is None:
        return None
    local_part, domain = match.groups()
    return None if max(len(local_part), len(domain)) > _PLAIN_BYTES_MAX else (local_part, domain, match.end())


class CommandLines:
    """Splits input into command lines. The result does not depend on how the input is divided into packets."""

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
        while self._position < len(self._data):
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
            if _has_bare(line):
                return LineFault.BARE
            return LineFault.TOO_LONG if len(line) > COMMAND_BYTES_MAX_EXTENDED else _command(line)
        return None

    def take_rest(self) -> bytes:
        """Remove and return all buffered bytes, for example because they are message content."""
        rest = self._data[self._position :]
        self._data = b""
        self._position = 0
        return rest

    def _unfinished_fault(self) -> LineFault | None:
        start = self._data[self._position :].removesuffix(b"\r")  # this CR may be the start of the CRLF
        if _has_bare(start):
            return LineFault.BARE
        return LineFault.TOO_LONG if len(start) > COMMAND_BYTES_MAX_EXTENDED else None

    def _keep_last_cr(self) -> None:
        self._data = b"\r" if self._data.endswith(b"\r", self._position) else b""
        self._position = 0


def _has_bare(line: bytes) -> bool:
    """True if a line without its CRLF has a CR, LF or NUL."""
    for octet in line:  # noqa: SIM110 -- compiled, this is a loop in C
        if octet == 0x0D or octet == 0x0A or octet == 0:
            return True
    return False


def _command(line: bytes) -> Command:
    verb, _, argument_bytes = line.partition(b" ")
    try:
        return verb.upper(), argument_bytes.decode().strip(" \t"), len(line)
    except UnicodeDecodeError:
        return verb.upper(), None, len(line)


def _undecided(data: bytes) -> bytes:
    """Return the suffix of `data` whose meaning depends on the next input: it may end a line, or the message."""
    for suffix in _UNDECIDED:
        if data.endswith(suffix):
            return suffix
    return b""


class ContentReader:
    """Reads the content after DATA. The result does not depend on how the input is divided into packets.

    The content ends at CRLF.CRLF. Lines may have any length: RFC 5321 §4.5.3.1.6 says 1000 bytes, but real mail has
    longer ones. Delivery is responsible for keeping outgoing lines within 998 bytes and CRLF.

    It holds at most `size_max_bytes` plus the current input. A longer message is read to its end and discarded.
    """

    def __init__(self, size_max_bytes: int) -> None:
        self.size_max_bytes = size_max_bytes
        self.size_bytes = 0
        """The size of the content so far, repaired and without stuffed dots (RFC 1870 §5), even if discarded."""
        self.ascii = True
        """True if all bytes so far are ASCII."""
        self.forgotten = False
        """True if the content was dropped (too large, or by `forget`)."""
        self.rest = b""
        """The input after the final dot: the client's next commands."""
        # Start as if after a line end, so that a dot at the very start ends an empty message.
        self._held = b"\r\n"
        self._started = False
        self._blocks: list[bytes] = []
        self._gathered = bytearray()

    def feed(self, data: bytes) -> bool:
        """Process received bytes. Return True if the content is complete."""
        if not self._started and self._held == b"\r\n" and data and not data.startswith(b"."):
            self._held, self._started = b"", True  # only a dot needs that line end, and it costs two copies
        data = self._held + data
        end = find_end(data)
        if end >= 0:
            self.rest = data[end + len(_END) :]
            self._keep(data[: end + 2], True)
            return True
        self._held = _undecided(data)
        end = len(data) - len(self._held)
        if end:
            self._keep(data[:end].rstrip(b"\r"), False)  # a run of CRs counts as one, and its last one is held
        return False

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

    def _keep(self, data: bytes, is_last: bool) -> None:
        data = unstuffed(data)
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
        if self._gathered or (len(data) < _BLOCK_BYTES // 4 and not is_last):
            self._gathered += data
            if len(self._gathered) >= _BLOCK_BYTES:
                self._blocks.append(bytes(self._gathered))
                self._gathered = bytearray()
        elif data:
            self._blocks.append(data)
