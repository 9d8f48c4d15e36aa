"""Reads a program's answers (RFC 9112), and says which SMTP reply each stands for. No I/O.

Only the status is kept. All else in an answer may be private, and a result's text reaches the sender in a notification.
"""

from __future__ import annotations

import enum
import re
from http import HTTPStatus
from typing import Final

from smtpraft.delivery.attempt import END_OF_DATA, DeliveryStatus, FailureScope, RecipientResult, Reply
from smtpraft.delivery.smtp.channel import MalformedReply, ReplyParser
from smtpraft.delivery.smtp.login import AUTH, REFUSED_STATUS

LOGIN_REFUSED: Final = 401
MESSAGE_REFUSED: Final = 406
UNAVAILABLE: Final = (429, 502, 503, 504)
ANSWER_BYTES_MAX: Final = 64 * 1024
"""A longer header is an error. A longer body is not read: the connection is closed instead."""

_PHRASES: Final = {status.value: status.phrase for status in HTTPStatus}  # the judge tells replies apart by words
_WITHOUT_BODY: Final = (204, 304)  # RFC 9112 §6.3
_END_OF_HEADER: Final = re.compile(rb"\n\r?\n")
_STATUS_LINE: Final = re.compile(rb"HTTP/1\.([01]) ([1-9][0-9][0-9])[ \r\n]")
_FIELD: Final = re.compile(rb"\n(connection|content-length|transfer-encoding)[ \t]*:([^\n]*)")
_LENGTH: Final = re.compile(rb"[0-9]{1,9}")
_CHUNK_SIZE: Final = re.compile(rb"[0-9A-Fa-f]{1,8}")


def result_of(status: int) -> RecipientResult:
    """Return what an HTTP status means for the recipients of its request.

    The result has an SMTP code, because the judge reads 4yz as temporary and 5yz as permanent. HTTP means the opposite.
    """
    text = f"the program answered HTTP {status} {_PHRASES.get(status, '')}".rstrip()
    if 200 <= status < 300:
        return RecipientResult(DeliveryStatus.DELIVERED, 250, "2.0.0", text, END_OF_DATA)
    if status == MESSAGE_REFUSED:
        return RecipientResult(DeliveryStatus.FAILED, 550, "5.1.1", text, END_OF_DATA)
    if status == LOGIN_REFUSED:
        return RecipientResult(DeliveryStatus.DEFERRED, 535, REFUSED_STATUS, text, AUTH, FailureScope.SITE)
    if status in UNAVAILABLE:
        return RecipientResult(DeliveryStatus.DEFERRED, 421, "4.3.2", text, END_OF_DATA, FailureScope.SESSION)
    # Also a redirect: following it would turn the POST into a GET, whose 200 would count as a delivery.
    return RecipientResult(DeliveryStatus.DEFERRED, 451, "4.3.0", text, END_OF_DATA)


class _Expected(enum.Enum):
    """What the next bytes of a connection are, once `AnswerParser` has skipped those of a body or a chunk."""

    HEADER = enum.auto()
    CHUNK_SIZE = enum.auto()
    TRAILER = enum.auto()
    NOTHING = enum.auto()
    """The connection is to be closed, and its further bytes are ignored."""


class AnswerParser(ReplyParser):
    """Turns each final answer into a `Reply` with its HTTP status and no text, as soon as its header is complete.

    Bodies are skipped. If it is not certain where a body ends, the connection is given up, so that no part of a body
    can be taken for the next answer.
    """

    def __init__(self) -> None:
        super().__init__()
        self._expected = _Expected.HEADER
        self._unread = bytearray()
        self._searched_bytes = 0
        """So much of `_unread` is known not to hold the end of the header or line."""
        self._skipped_bytes_left = 0
        self._answer_bytes = 0
        """The size of the current answer so far, with the interim answers before it."""

    @property
    def is_closing(self) -> bool:
        """True if the connection cannot carry another request."""
        return self._expected is _Expected.NOTHING

    def feed(self, data: bytes) -> list[Reply]:
        """Return the answers whose headers `data` completes.

        Raises:
            MalformedReply: the data is not HTTP, or a header is too long. The message quotes none of the data.
        """
        replies: list[Reply] = []
        self._unread += data
        while self._unread and not self.is_closing:
            if self._skipped_bytes_left:
                count = min(self._skipped_bytes_left, len(self._unread))
                del self._unread[:count]
                self._skipped_bytes_left -= count
            elif (piece := self._take_piece()) is None:
                break
            elif self._expected is not _Expected.HEADER:
                self._read_chunk_line(piece.strip())
            elif (status := self._read_header(piece)) >= 200:
                replies.append(Reply(status, ""))
        if self.is_closing:
            self._unread.clear()
        return replies

    def _take_piece(self) -> bytes | None:
        """Remove and return a whole header, or one line of a chunked body. Return None if it is not complete."""
        unread, is_header = self._unread, self._expected is _Expected.HEADER
        if is_header and not b"HTTP/1.".startswith(unread[:7]):
            raise MalformedReply("the answer is not HTTP/1.1")
        if is_header:
            found = _END_OF_HEADER.search(unread, max(0, self._searched_bytes - 2))
            end = found.end() if found else 0
        else:
            end = unread.find(b"\n", self._searched_bytes) + 1
        if self._answer_bytes + (end or len(unread)) > ANSWER_BYTES_MAX:
            if is_header:
                raise MalformedReply(f"the answer's header is longer than {ANSWER_BYTES_MAX} bytes")
            self._expected = _Expected.NOTHING
            return None
        if not end:
            self._searched_bytes = len(unread)
            return None
        piece = bytes(unread[:end])
        del unread[:end]
        self._searched_bytes = 0
        self._answer_bytes += end
        return piece

    def _read_header(self, header: bytes) -> int:
        """Return the status in `header`, and prepare to skip its body."""
        line = _STATUS_LINE.match(header)
        if line is None:
            raise MalformedReply("the answer is not HTTP/1.1")
        status = int(line[2])
        if status < 200:
            return status
        fields = [(name, value.strip()) for name, value in _FIELD.findall(header.lower())]
        framing = [(name, value) for name, value in fields if name != b"connection"]
        closes = line[1] == b"0" or any(name == b"connection" and b"close" in value for name, value in fields)
        match framing:
            case _ if closes:
                self._expected = _Expected.NOTHING
            case [] | [(b"content-length", b"0")] if status in _WITHOUT_BODY:
                self._answer_bytes = 0
            case _ if status in _WITHOUT_BODY:  # it announces a body that it must not have
                self._expected = _Expected.NOTHING
            case [(b"content-length", length)] if _LENGTH.fullmatch(length):
                self._skip(int(length))
                self._answer_bytes = 0
            case [(b"transfer-encoding", b"chunked")]:
                self._expected = _Expected.CHUNK_SIZE
            case _:
                self._expected = _Expected.NOTHING
        return status

    def _read_chunk_line(self, line: bytes) -> None:
        if self._expected is _Expected.TRAILER:
            if not line:
                self._expected, self._answer_bytes = _Expected.HEADER, 0
        elif not _CHUNK_SIZE.fullmatch(line):
            self._expected = _Expected.NOTHING
        elif size_bytes := int(line, 16):
            self._skip(size_bytes + len(b"\r\n"))
        else:
            self._expected = _Expected.TRAILER

    def _skip(self, size_bytes: int) -> None:
        self._skipped_bytes_left = size_bytes
        self._answer_bytes += size_bytes
        if self._answer_bytes > ANSWER_BYTES_MAX:
            self._expected = _Expected.NOTHING
