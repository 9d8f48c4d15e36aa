"""Turns a message in JSON into MIME and its envelope. No I/O.

    multipart/mixed                 each multipart only if it has more than one part
      multipart/alternative
        text
        multipart/related
          html
          attachments with a content_id
      the other attachments

Invariant: the same JSON gives the same text on every node, but for the boundaries, so that a repeat is recognised.
`Date:` and `Message-ID:` are left to the session.

It uses the standard library's older classes. `EmailMessage` parses each value that it is given: that takes milliseconds
for a message, and would turn a name that looks like an encoded word into other text. Folding takes quadratic time in
either, so every field has a limit.
"""

from __future__ import annotations

import base64
import binascii
import io
import itertools
import re
import secrets
from collections.abc import Iterator, Sequence
from email.generator import BytesGenerator
from email.header import Header
from email.message import Message
from email.policy import Compat32
from email.utils import quote, unquote
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from smtpraft.admin.answers import ApiError
from smtpraft.admin.requests import parse_json
from smtpraft.admin.views import doc
from smtpraft.protocols.mail.addresslist import mailbox
from smtpraft.protocols.mail.mailbox import split

FIELD_CHARS_MAX: Final = 2000  # of the subject, and of each value in `headers`
ADDRESS_CHARS_MAX: Final = 400  # with its name
HEADERS_MAX: Final = 50
HEADER_BYTES_MAX: Final = 100 * 1024  # of the whole header section; Postfix reads no more
ATTACHMENTS_MAX: Final = 100
FILENAME_BYTES_MAX: Final = 255
VALUES_MAX: Final = 10_000  # strings, commas and brackets in the JSON, each of which can cost a hundred bytes of memory
LINE_CHARS_MAX: Final = 998  # RFC 5322 §2.1.1
_SHORT_LINE_CHARS: Final = 78

_VALUE: Final = re.compile(rb'"(?>[^"\\]++|\\.)*+"?|[\[{,]', re.DOTALL)
_CONTROL: Final = re.compile("[\x00-\x08\x0a-\x1f\x7f\x85\u2028\u2029]")
_QUOTED: Final = re.compile(r'"(?>[^"\\]|\\.)*+"')
_NAMED: Final = re.compile(r"([^<]++)(<[!-;=?-~]++>)")
_ADDRESS_IN_NAME: Final = re.compile(r"\S@\S")
_FIELD_NAME: Final = re.compile(r"[!-9;-~]{1,76}")  # RFC 5322 §3.6.8
_WORD: Final = r"[\w!#$&^.+-]++"
_MEDIA_TYPE: Final = re.compile(rf'{_WORD}/{_WORD}(?: *; *{_WORD}=(?:{_WORD}|"[ !#-\[\]-~]*"))*', re.ASCII)
_CONTENT_ID: Final = re.compile(r"[!-;=?-~]+")
_OWN_FIELDS: Final = {
    **{name: f"use `{name.replace('-', '_')}`" for name in ("from", "to", "cc", "bcc", "reply-to", "subject")},
    **dict.fromkeys(("mime-version", "content-type", "content-transfer-encoding"), "send a whole message to set it"),
    "idempotency-key": "send it as a header field of the request",
}

_Addresses = Annotated[str | list[str] | None, doc("One address, or a list. Each may have a name, like `from`.")]


class Attachment(Struct, kw_only=True):
    """A file."""

    filename: Annotated[str, Meta(min_length=1, max_length=FILENAME_BYTES_MAX)]
    content: Annotated[str, doc("In base64. It may have line breaks.")]
    content_type: Annotated[str, Meta(max_length=200)] = "application/octet-stream"
    content_id: Annotated[str, Meta(max_length=200), doc("`logo` for an image that `html` shows as `cid:logo`.")] = ""


class SendRequest(Struct, kw_only=True):
    """A message. It needs at least one recipient."""

    sender: Annotated[str, doc("`ann@example.org` or `Ann <ann@example.org>`. Also the envelope sender.")] = (
        msgspec.field(name="from")
    )
    to: _Addresses = None
    cc: _Addresses = None
    bcc: _Addresses = None
    reply_to: _Addresses = None
    subject: Annotated[str, Meta(max_length=FIELD_CHARS_MAX)] | None = None
    text: str | None = None
    html: str | None = None
    headers: Annotated[dict[str, str], Meta(max_length=HEADERS_MAX), doc("Further header fields.")] | None = None
    attachments: Annotated[list[Attachment], Meta(max_length=ATTACHMENTS_MAX)] | None = None


class SizeLimits(Struct, frozen=True):
    """`smtp.max_message_bytes` and `smtp.max_recipients`."""

    message_bytes: int
    recipient_count: int

    @property
    def too_large(self) -> str:
        """The error for a message above `message_bytes`."""
        return f"the message is larger than {self.message_bytes} bytes (smtp.max_message_bytes)"

    def check_recipients(self, count: int) -> None:
        """Raise ApiError unless a message may have that many recipients."""
        if count > self.recipient_count:
            text = f"the message has more than {self.recipient_count} recipients (smtp.max_recipients)"
            raise ApiError(413, text, "too-large")


class Composed(Struct):
    """The envelope of a composed message, or the error in its JSON."""

    sender: str = ""
    recipients: list[str] = []
    is_utf8: bool = False
    error: tuple[int, str, str] | None = None
    """The status, the text and the code, which may be empty."""


def compose(limits: SizeLimits, blocks: Sequence[bytes]) -> Iterator[bytes]:
    """A step for the sandbox: yield a `Composed` as one line of JSON, and then the message."""
    try:
        composed, text = _compose(b"".join(blocks), limits)
    except ApiError as error:
        composed, text = Composed(error=(error.status, str(error), error.code or "")), b""
    except UnicodeEncodeError:
        composed, text = Composed(error=(400, "a text has half of a UTF-16 surrogate pair", "")), b""
    yield msgspec.json.encode(composed) + b"\n"
    yield text


def _compose(data: bytes, limits: SizeLimits) -> tuple[Composed, bytes]:
    if _has_too_many_values(data):
        raise ApiError(413, f"the JSON has more than {VALUES_MAX} strings, commas and brackets", "too-large")
    body = parse_json(data, SendRequest)
    del data
    to, cc, bcc, reply_to = map(_listed, (body.to, body.cc, body.bcc, body.reply_to))
    if not (to or cc or bcc):
        raise ApiError(400, "name a recipient in to, cc or bcc")
    limits.check_recipients(len(to) + len(cc) + len(bcc))
    header = _HeaderSection()
    (sender,) = header.add_addresses("From", "from", [body.sender])
    if body.subject is not None:
        header.add("Subject", _subject(body.subject))
    for name, value in (body.headers or {}).items():
        header.add(name, _further_field(name, value))
    header.add_addresses("Reply-To", "reply_to", reply_to)
    recipients = [*header.add_addresses("To", "to", to), *header.add_addresses("Cc", "cc", cc)]
    recipients += [_name_and_address("bcc", each)[1] for each in bcc]
    if not (to or cc):
        header.add("To", "undisclosed-recipients:;")
    header.add("MIME-Version", "1.0")
    is_utf8 = not header.text.isascii()
    output = io.BytesIO()
    output.write(header.text)
    _WholeTexts(output, mangle_from_=False, policy=_POLICY).flatten(_content(body, limits))
    if output.tell() > limits.message_bytes:
        raise ApiError(413, limits.too_large, "too-large")
    return Composed(sender, recipients, is_utf8), output.getvalue()


def _has_too_many_values(data: bytes) -> bool:
    if sum(map(data.count, b'",[{')) <= VALUES_MAX:  # much quicker than finding the ends of the strings
        return False
    return any(itertools.islice(_VALUE.finditer(data), VALUES_MAX, None))


def _listed(addresses: str | list[str] | None) -> list[str]:
    return [addresses] if addresses and isinstance(addresses, str) else list(addresses or ())


# The header.


class _HeaderSection:
    """The fields that do not describe the content. Its limit also bounds the time for folding them."""

    def __init__(self) -> None:
        self.text = bytearray()

    def add(self, name: str, folded: str) -> None:
        self._write(f"{name}: {folded}\r\n")

    def add_addresses(self, name: str, place: str, texts: list[str]) -> list[str]:
        """Add a field with one address on each line, unless there is none. Return the bare addresses."""
        addresses = []
        for number, text in enumerate(texts, 1):
            shown, address = _name_and_address(place, text)
            addresses.append(address)
            start, end = " " if number > 1 else f"{name}: ", "," if number < len(texts) else ""
            self._write(f"{start}{_phrase(shown)} <{address}>{end}\r\n" if shown else f"{start}{address}{end}\r\n")
        return addresses

    def _write(self, lines: str) -> None:
        self.text += lines.encode()
        if len(self.text) > HEADER_BYTES_MAX:
            raise ApiError(413, f"the header is larger than {HEADER_BYTES_MAX} bytes: use bcc", "too-large")


def _line(place: str, text: str, chars_max: int) -> str:
    """Return `text` without the spaces around it, or raise ApiError unless it may stand in a header field."""
    if len(text) > chars_max:
        raise ApiError(400, f"{place} is longer than {chars_max} characters")
    if _CONTROL.search(text):
        raise ApiError(400, f"{place} has a line break or another control character")
    return text.strip()


def _name_and_address(place: str, text: str) -> tuple[str, str]:
    """Split `Name <address>`. A name needs no quotes, since programs paste it in; it never adds a recipient."""
    text = _line(place, text, ADDRESS_CHARS_MAX)
    name, _, written = text[:-1].rpartition("<") if text.endswith(">") else ("", "", text)
    name, address = name.strip(), mailbox(written)
    is_quoted = _QUOTED.fullmatch(name) is not None
    if not split(address)[1] or (not is_quoted and name != written and _ADDRESS_IN_NAME.search(name)):
        raise ApiError(400, f"{place}: {text!r} is not one address; write ann@example.org or Ann <ann@example.org>")
    return _unquoted(name), address


def _unquoted(name: str) -> str:
    return unquote(name) if _QUOTED.fullmatch(name) else name


def _is_plain(text: str) -> bool:
    """True if readers show `text` as it is, without an encoding."""
    return text.isascii() and "=?" not in text


def _phrase(name: str) -> str:
    return f'"{quote(name)}"' if _is_plain(name) else _folded("Reply-To", name, "utf-8")


def _folded(name: str, text: str, charset: str) -> str:
    if charset == "us-ascii" and len(name) + len(": ") + len(text) <= _SHORT_LINE_CHARS:
        return text
    folded = Header(text, charset, _SHORT_LINE_CHARS - 2, name).encode(splitchars=" \t", linesep="\r\n")
    return folded.lstrip()  # some readers take a fold before a long first word for a part of the value


def _fits_lines(name: str, folded: str) -> bool:
    return all(len(line) <= LINE_CHARS_MAX for line in f"{name}: {folded}".split("\r\n"))


def _subject(text: str) -> str:
    text = _line("subject", text, FIELD_CHARS_MAX)
    if _is_plain(text) and _fits_lines("Subject", folded := _folded("Subject", text, "us-ascii")):
        return folded
    return _folded("Subject", text, "utf-8")


def _further_field(name: str, value: str) -> str:
    """ASCII is never encoded: the field may have a structure, as `List-Unsubscribe:` has."""
    if not _FIELD_NAME.fullmatch(name):
        raise ApiError(400, f"headers: {name[:80]!r} is not the name of a header field")
    if advice := _OWN_FIELDS.get(name.lower()):
        raise ApiError(400, f"headers: {name} cannot be set here; {advice}")
    value = _line(f"headers: {name}", value, FIELD_CHARS_MAX)
    if value.isascii():
        folded = _folded(name, value, "us-ascii")
    elif named := _NAMED.fullmatch(value):  # as in `Sender:` and `List-Id:`, where only the name may be encoded
        folded = f"{_folded(name, _unquoted(named[1].rstrip()), 'utf-8')}\r\n {named[2]}"
    else:
        folded = _folded(name, value, "utf-8")
    if not _fits_lines(name, folded):
        raise ApiError(400, f"headers: {name} has a word that does not fit a line of {LINE_CHARS_MAX} characters")
    return folded


# The content.


class _ShortFields(Compat32):
    """Writes the fields of a part as they are. Each is ASCII, and fits a line."""

    def fold_binary(self, name: str, value: str) -> bytes:
        return f"{name}: {value}\r\n".encode("ascii")


class _WholeTexts(BytesGenerator):
    """Writes a part's text at once, since its lines end with CRLF already. Line by line gives the same, more slowly."""

    def _write_lines(self, lines: str) -> None:
        self.write(lines)


_POLICY: Final = _ShortFields(linesep="\r\n")


def _content(body: SendRequest, limits: SizeLimits) -> Message:
    files = body.attachments or []
    if len(body.text or "") + len(body.html or "") + sum(len(each.content) for each in files) > limits.message_bytes:
        raise ApiError(413, limits.too_large, "too-large")
    inline = [_attachment(each) for each in files if each.content_id and body.html]
    attached = [_attachment(each) for each in files if not (each.content_id and body.html)]
    versions = [_text("plain", body.text or "")] if body.text or not body.html else []
    if body.html:
        versions.append(_multipart('related; type="text/html"', [_text("html", body.html), *inline]))
    return _multipart("mixed", [_multipart("alternative", versions), *attached])


def _multipart(subtype: str, parts: list[Message]) -> Message:
    if len(parts) == 1:
        return parts[0]
    whole = Message()
    whole["Content-Type"] = f'multipart/{subtype}; boundary="=_{secrets.token_hex(16)}"'
    for part in parts:
        whole.attach(part)
    return whole


def _part(content_type: str, encoding: str, encoded: bytes) -> Message:
    """Return a part with the text `encoded`, whose lines end with LF."""
    part = Message()
    part["Content-Type"] = content_type
    part["Content-Transfer-Encoding"] = encoding
    part.set_payload(encoded.replace(b"\n", b"\r\n").decode("ascii"))
    return part


def _text(subtype: str, text: str) -> Message:
    """Return a text in the shortest encoding that every server takes."""
    content_type = f"text/{subtype}; charset=utf-8"
    data = text.encode().replace(b"\r\n", b"\n").replace(b"\r", b"\n")
    if data.isascii() and b"\0" not in data and not _has_long_line(data):
        return _part(content_type, "7bit", data)
    if len(quoted := binascii.b2a_qp(data)) <= len(data) * 4 // 3 + _SHORT_LINE_CHARS:
        return _part(content_type, "quoted-printable", quoted)
    return _part(content_type, "base64", base64.encodebytes(data.replace(b"\n", b"\r\n")))


def _has_long_line(data: bytes) -> bool:
    start = 0
    while len(data) - start > LINE_CHARS_MAX:
        if not (start := data.rfind(b"\n", start, start + LINE_CHARS_MAX + 1) + 1):
            return True
    return False


def _attachment(file: Attachment) -> Message:
    filename = _line("attachments: filename", file.filename, FILENAME_BYTES_MAX)
    place = f"attachments: {filename!r}"
    if len(filename.encode()) > FILENAME_BYTES_MAX:
        raise ApiError(400, f"{place}: the filename is longer than {FILENAME_BYTES_MAX} bytes")
    if not _MEDIA_TYPE.fullmatch(content_type := file.content_type):
        raise ApiError(400, f"{place}: {content_type!r} is not a content_type, such as application/pdf")
    if content_type.lower().startswith(("multipart/", "message/")):
        content_type = "application/octet-stream"  # RFC 2045 §6.4: these types cannot be in base64
    try:
        data = binascii.a2b_base64(file.content.encode("ascii").translate(None, b" \t\r\n"), strict_mode=True)
    except ValueError as error:
        raise ApiError(400, f"{place}: the content is not base64: {error}") from None
    part = _part(content_type, "base64", base64.encodebytes(data))
    parameter = filename if _is_plain(filename) else ("utf-8", "", filename)
    part.add_header("Content-Disposition", "inline" if file.content_id else "attachment", filename=parameter)
    if file.content_id:
        if not _CONTENT_ID.fullmatch(content_id := file.content_id.removeprefix("<").removesuffix(">")):
            raise ApiError(400, f"{place}: write the content_id in ASCII, without spaces or line breaks")
        part["Content-ID"] = f"<{content_id}>"
    return part
