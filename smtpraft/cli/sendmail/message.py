"""Turns the text piped to sendmail into a complete message: finds recipients, completes the header, ends lines in CRLF.

The input may lack a header, begin with an mbox `From ` line, have addresses without a domain, or lack the last line
end. Missing required fields are added, and Bcc is removed.

If an address lacks a domain, `sendmail` appends one. The domain comes from `smtp.default_domain`, `smtp.hostname`,
`/etc/mailname` or the host name, in order of preference. A short host name is qualified through DNS, with a one-second
timeout.
"""

import binascii
import codecs
import os
import re
import time
from collections import namedtuple
from collections.abc import Callable, Sequence
lazy from typing import BinaryIO, Final

from smtpraft.cli.sendmail.aliases import MachineAliases
from smtpraft.client.exits import CommandError, Exit
from smtpraft.protocols.mail import header
from smtpraft.protocols.mail.addresslist import read_list
from smtpraft.protocols.mail.lineends import crlf
from smtpraft.protocols.mail.mailbox import complete, split

_BLOCK_BYTES: Final = 1024 * 1024
_LONE_DOT: Final = re.compile(rb"(?:\A|\n)\.\r?\n")
_MBOX_LINE: Final = rb">?From (?>.*?\b\d\d?:\d\d\b)(?>.*?\b\d{4}\b).*\n"  # a time, then a year
_PREAMBLE: Final = rb"(?>%b|%b)*+(?P<undated>>?From .*\n(?=[!-9;-~]+:))?" % (_MBOX_LINE, codecs.BOM_UTF8)
_PREAMBLE_STARTS: Final = (b"From ", b">From ", codecs.BOM_UTF8)  # for other mail, the pattern is not compiled
_BLANK_LINE: Final = re.compile(rb"\n[ \t][^\S\n]*+(?=\n)")
_DROPPED: Final = frozenset((b"bcc", b"resent-bcc", b"return-path", b"content-length"))
"""Bcc is confidential. The others are out of date, and only final delivery may add them (RFC 5321 §4.4)."""
_RECIPIENTS: Final = (b"to", b"cc", b"bcc")
_ADDRESS_FIELDS: Final = frozenset((b"from", b"sender", b"reply-to", b"to", b"cc"))
_TRACE: Final = frozenset((b"received", b"return-path"))
_PIECE_CHARS_MAX: Final = 320  # of an invalid address, as a bounce names it
_WORD_BYTES_MAX: Final = 45  # the text that fits an encoded word of 75 characters (RFC 2047 §2)


class Mail(namedtuple("Mail", "sender recipients content")):  # noqa: PYI024
    """A message ready to send. Its lines end in CRLF, and its addresses have domains. `sender` may be ""."""

    __slots__ = ()
    sender: str
    recipients: tuple[str, ...]
    content: bytes

    def with_invalid(self, pieces: Sequence[str]) -> Mail:
        """Return the message with further recipients that are no addresses, so that they are bounced like others.

        Each is put in angle brackets, with which no server is offered it.
        """
        invalid = (f"<{piece.strip('<>')[:_PIECE_CHARS_MAX]}>" for piece in pieces)
        return self._replace(recipients=(*self.recipients, *dict.fromkeys(invalid)))

    @property
    def has_key(self) -> bool:
        """True if the header has a key against repeats."""
        return self._has(b"idempotency-key")

    def keyed(self, key: str) -> Mail:
        """Return the message with `key`, unless its author has given it one. That of stored mail has been used."""
        if self.has_key and not self._has(b"received"):
            return self
        return self._replace(content=f"Idempotency-Key: {key}\r\n".encode() + self.content)

    def _has(self, name: bytes) -> bool:
        fields = header.leading_fields(self.content)
        return any(header.name(field) == name and field.partition(b":")[2].strip() for field in fields)


class Author:
    """The sender's identity, from the command line and the system."""

    def __init__(
        self,
        address: str,
        domain: str,
        sender: str | None = None,
        name: str = "",
        aliases: MachineAliases | None = None,
        find_domain: Callable[[], str] | None = None,
    ) -> None:
        self.address: Final = address
        """The address of the user who runs the program. It may lack a domain."""
        self.domain: Final = domain
        """This machine's name, as far as it is known without DNS."""
        self.sender: Final = sender
        """The value of `-f`: "" or <> for the null sender, None if the option is absent."""
        self.name: Final = name
        self.aliases: Final = aliases
        self.find_domain: Final = find_domain
        """Returns the domain for addresses without one, in place of `domain`. It may wait for DNS."""

    def complete(self, address: str) -> str:
        """Return `address` with a domain. `find_domain` is called only if it has none."""
        if split(address)[1]:
            return address
        return complete(address, self.find_domain() if self.find_domain else self.domain)

    def recipients(self, addresses: Sequence[str]) -> tuple[str, ...]:
        """Return the addresses that get the mail for `addresses`, each once and with a domain."""
        return tuple(dict.fromkeys(map(self.complete, self.aliases.expanded(addresses) if self.aliases else addresses)))


class _Field:
    def __init__(self, name: bytes, raw: bytes) -> None:
        self.name: Final = name
        """In lower case."""
        self.raw: Final = raw
        """All of its lines, each with its CRLF."""

    @property
    def value(self) -> str:
        return self.raw.partition(b":")[2].decode("utf-8", "surrogateescape")


def read_text(stream: BinaryIO, *, dot_ends: bool) -> bytes:
    """Read `stream` to its end or, with `dot_ends`, to a line that holds a single dot.

    Nothing is read after that line, because the program may keep the pipe open while it waits for us to exit.
    """
    text = bytearray()
    while block := stream.read1(_BLOCK_BYTES):  # type: ignore[attr-defined]  # a BufferedReader method
        before = max(len(text) - 3, 0)
        text += block
        if dot_ends and (dot := _LONE_DOT.search(text, before)):
            return bytes(text[: dot.end() - len(dot[0].lstrip(b"\n"))])
    if dot_ends and (text == b"." or text.endswith(b"\n.")):
        del text[-1:]
    return bytes(text)


def compose(
    text: bytes, author: Author, recipients: Sequence[str], *, from_header: bool, gateway: bool = False
) -> tuple[Mail, list[str]]:
    """Build the message for `recipients` and, with `from_header`, for the recipients in its header.

    Return it with the pieces among these that are not valid addresses. `gateway` means that another machine made the
    message, so its header addresses are not completed.

    Raises:
        CommandError: USAGE if there are no recipients; DATA if the message cannot be sent.
    """
    if b"\n" not in text:
        text = text.replace(b"\r", b"\n")  # classic Mac OS line ends
    fields, body = _split(crlf(text if text.endswith(b"\n") or not text else text + b"\n"))
    resent = _latest_resent(fields)
    found, unreadable = _on_command_line(recipients)
    is_misspelled = bool(unreadable)
    if from_header:
        found += _from_header(fields, resent, unreadable)
    if not found and is_misspelled:
        raise _invalid(unreadable[0])
    if not found:
        reason = "no recipients: name some" + ("" if from_header else ", or give -t to take them from the header")
        raise CommandError(Exit.USAGE, reason, *(f"not a valid address: {piece}" for piece in unreadable))
    sender = _sender(author)
    if any(b"\0" in field.raw for field in fields):
        raise CommandError(Exit.DATA, "the header of the message has a NUL in it")
    if b"\0" in body:
        fields, body = _without_nul(fields, body)
    if not gateway:
        fields = [_completed(field, author) for field in fields]
    fields = _with_missing(fields, resent, author, sender)
    content = b"".join(field.raw for field in fields if field.name not in _DROPPED) + b"\r\n" + body
    return Mail(sender, author.recipients(found), content), unreadable


def _split(text: bytes) -> tuple[list[_Field], bytes]:
    """Return the header fields and the body. If the first line is not a field, the whole text is the body."""
    fields: list[_Field] = []
    start = 0
    if text.startswith(_PREAMBLE_STARTS) and (preamble := re.match(_PREAMBLE, text)):
        start = preamble.end()
        if line := preamble["undated"]:  # it may be real text: keep it
            fields.append(_Field(b"x-mailbox-line", b"X-Mailbox-Line: " + line))
    for field in header.leading_fields(text, start):
        # Drop lines of white space only: some readers take them for the end of the header (RFC 5322 §3.2.2).
        fields.append(_Field(header.name(field), _BLANK_LINE.sub(b"", field)))
        start += len(field)
    return fields, text[start + 2 if text.startswith(b"\r\n", start) else start :]


def _latest_resent(fields: Sequence[_Field]) -> range:
    """Return the indexes of the most recent block of `Resent-` fields; the range is empty if there is none.

    Each resending prepends its own block (RFC 5322 §3.6.6). A block ends at a repeated field name or at a trace field.
    Consecutive fields of the same name, such as two `Resent-To:`, belong to one block.
    """
    start = next((number for number, field in enumerate(fields) if field.name.startswith(b"resent-")), len(fields))
    seen: set[bytes] = set()
    end = start
    for number in range(start, len(fields)):
        name = fields[number].name
        if name in _TRACE or (name in seen and name != fields[number - 1].name):
            break
        if name.startswith(b"resent-"):
            seen.add(name)
            end = number + 1
    return range(start, end)


def _from_header(fields: Sequence[_Field], resent: range, unreadable: list[str]) -> list[str]:
    """Return the recipients in the header. For a resent message, return only those of the latest resending."""
    prefix = b"resent-" if resent else b""
    found: list[str] = []
    for field in fields[resent.start : resent.stop] if resent else fields:
        if field.name.removeprefix(prefix) in _RECIPIENTS and field.name.startswith(prefix):
            addresses, pieces = read_list(field.value)
            found += [each.address for each in addresses]
            unreadable += pieces
    return found


def named(recipients: Sequence[str]) -> list[str]:
    """Return the recipients on the command line.

    Raises:
        CommandError: DATA; a recipient is not a valid address.
    """
    found, unreadable = _on_command_line(recipients)
    if unreadable:
        raise _invalid(unreadable[0])
    return found


def _on_command_line(words: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the addresses, and the pieces that are not valid. A word may be a list, such as a crontab's MAILTO."""
    found: list[str] = []
    unreadable: list[str] = []
    for word in words:
        addresses, pieces = read_list(word)
        if pieces and not word.isprintable():  # an attempt to smuggle in a command or a field: trust no part of it
            addresses, pieces = [], [word]
        found += [each.address for each in addresses]
        unreadable += pieces
    return found, unreadable


def _invalid(text: str) -> CommandError:
    return CommandError(Exit.DATA, f"{text!r} is not a valid mail address")


def _sender(author: Author) -> str:
    if author.sender is None:
        return author.complete(author.address)
    if not author.sender.strip("<> "):
        return ""
    addresses, pieces = read_list(author.sender)
    if pieces or len(addresses) != 1:
        raise _invalid(author.sender)
    return author.complete(addresses[0].address)


def _completed(field: _Field, author: Author) -> _Field:
    """Return `field` with a domain for each address that lacks one, and with all domains in ASCII."""
    if field.name.removeprefix(b"resent-") not in _ADDRESS_FIELDS:
        return field
    start = field.raw.index(b":") + 1
    value = field.value
    pieces: list[str] = []
    copied = 0
    for each in read_list(value)[0]:
        written = value[each.start : each.end]
        whole = author.complete(each.address)
        if "@" not in written or (not written.isascii() and whole.isascii()):
            pieces += value[copied : each.start], whole
            copied = each.end
    pieces.append(value[copied:])
    return _Field(field.name, field.raw[:start] + "".join(pieces).encode("utf-8", "surrogateescape"))


def _with_missing(fields: list[_Field], resent: range, author: Author, sender: str) -> list[_Field]:
    """Return the header with any missing From, Date and Message-ID added, and likewise for the latest Resent- block."""
    fields = fields.copy()
    # Spam filters score a Message-ID whose right side has no dot.
    id_domain = author.domain if "." in author.domain else split(sender)[1] or author.domain
    for place, prefix, names in (
        (resent.start, "Resent-", {field.name for field in fields[resent.start : resent.stop]} if resent else None),
        (0, "", {field.name for field in fields}),
    ):
        if names is None:
            continue
        address = sender or ("" if f"{prefix}From".lower().encode() in names else author.complete(author.address))
        added = {
            "From": f"{_phrase(author.name)} <{address}>" if author.name else address,
            "Date": time.strftime("%a, %d %b %Y %H:%M:%S %z"),
            "Message-ID": f"<{time.time_ns():x}.{os.urandom(8).hex()}@{id_domain}>",
        }
        fields[place:place] = [
            _Field(name, f"{prefix}{key}: {value}\r\n".encode())
            for key, value in added.items()
            if (name := f"{prefix}{key}".lower().encode()) not in names
        ]
    return fields


def _phrase(name: str) -> str:
    """Return a display name, quoted or encoded for a header field (RFC 5322 §3.2.5, RFC 2047)."""
    name = " ".join(name.split())
    if name.isascii():
        quoted = re.sub(r'(["\\])', r"\\\1", name)
        return name if re.fullmatch(r"[\w !#$%&'*+/=?^`{|}~-]+", name) else f'"{quoted}"'
    words, piece = [], b""
    for character in name:
        if len(piece + character.encode()) > _WORD_BYTES_MAX:
            words.append(piece)
            piece = b""
        piece += character.encode()
    return "\r\n ".join(f"=?utf-8?b?{binascii.b2a_base64(word, newline=False).decode()}?=" for word in (*words, piece))


def _without_nul(fields: list[_Field], body: bytes) -> tuple[list[_Field], bytes]:
    """Return header and body with the body encoded as quoted-printable, because SMTP cannot carry NUL.

    Raises:
        CommandError: DATA; the body is not text, or is already encoded.
    """
    kinds = {field.name: field.value.strip().lower() for field in fields}
    encoding = kinds.get(b"content-transfer-encoding", "8bit")
    if not kinds.get(b"content-type", "text/").startswith("text/") or encoding not in ("7bit", "8bit", "binary"):
        raise CommandError(Exit.DATA, "the message has a NUL in it: mail is text; encode it (base64)")
    kept = [field for field in fields if field.name != b"content-transfer-encoding"]
    if b"mime-version" not in kinds:
        kept.append(_Field(b"mime-version", b"MIME-Version: 1.0\r\n"))
    if b"content-type" not in kinds:
        kept.append(_Field(b"content-type", b"Content-Type: text/plain; charset=utf-8\r\n"))
    kept.append(_Field(b"content-transfer-encoding", b"Content-Transfer-Encoding: quoted-printable\r\n"))
    return kept, binascii.b2a_qp(body, istext=True)
