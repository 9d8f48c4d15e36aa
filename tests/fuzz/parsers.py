"""Every parser of untrusted text, with its significant tokens.

A new parser gets an entry here and, if ordinary use can meet its limit, a row in docs/all-limits.md.
"""

import asyncio
import contextlib
import datetime as dt
import functools
import hashlib
import struct
from base64 import b64encode
from collections.abc import Callable, Sequence
from typing import Any, Final, cast

from aiohttp.base_protocol import BaseProtocol
from aiohttp.http import HttpProcessingError, HttpRequestParser
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from smtpraft.acme.listener import response_to
from smtpraft.admin.headers import readable_fields
from smtpraft.admin.tracing.summary import subject_text
from smtpraft.cli.sendmail.message import Author, compose
from smtpraft.client.exits import CommandError
from smtpraft.cluster.base.level import LEVEL
from smtpraft.config import RuleSettings
from smtpraft.delivery import addresses, bounce
from smtpraft.delivery.attempt import Reply, answer_of
from smtpraft.delivery.content import asciiheader, author, header, lines
from smtpraft.delivery.content.mime import ContentLimits, fitted
from smtpraft.delivery.content.text import suits_all
from smtpraft.delivery.http.answers import ANSWER_BYTES_MAX, AnswerParser
from smtpraft.delivery.internet.mtasts_policy import BadPolicy, parse_policy, policy_id
from smtpraft.delivery.smtp.channel import MalformedReply, ReplyParser
from smtpraft.delivery.smtp.session import Extensions
from smtpraft.delivery.tls import dane
from smtpraft.delivery.tls.failure import TlsFailed
from smtpraft.policy.filters.interface import FilteredMail, FilterFailed
from smtpraft.policy.filters.milter import protocol as milter
from smtpraft.policy.filters.milter.draft import HeaderTooLarge, MessageDraft
from smtpraft.policy.filters.senders import checks, dmarc
from smtpraft.policy.filters.senders.authors import author_domains
from smtpraft.policy.filters.senders.section import section_pieces
from smtpraft.policy.logins import dovecot_link, saslprep, scram
from smtpraft.policy.recipients import returnpath, srs
from smtpraft.policy.rules.decision import RefusedByRule, RuleDecision
from smtpraft.policy.rules.header import header_text
from smtpraft.policy.rules.listindex import ListIndex
from smtpraft.policy.rules.rule import parse_rule
from smtpraft.policy.rules.table import RuleSearch, RuleTable
from smtpraft.protocols.dkim import verifier
from smtpraft.protocols.dkim.addresses import UnclearAuthor, authors_of
from smtpraft.protocols.dkim.author import author_domain
from smtpraft.protocols.dkim.canonical import relaxed_text
from smtpraft.protocols.dkim.keys import DkimKey
from smtpraft.protocols.dkim.signer import Signer
from smtpraft.protocols.dns import message as dns
from smtpraft.protocols.dns import spf
from smtpraft.protocols.dns.message import Tlsa
from smtpraft.protocols.dns.resolver import Found, Kind
from smtpraft.protocols.mail import lineends, mailbox, mending, reports
from smtpraft.protocols.mail.dead_address import means_dead
from smtpraft.protocols.mail.reply_text import REPLY_CHARS_MAX
from smtpraft.protocols.tls.certificate import public_key
from smtpraft.runtime.pace import finished
from smtpraft.sending.compose import (
    ADDRESS_CHARS_MAX,
    FIELD_CHARS_MAX,
    REFERENCES_CHARS_MAX,
    VALUES_MAX,
    ComposeOptions,
    SizeLimits,
)
from smtpraft.sending.compose import compose as compose_json
from smtpraft.smtp import command, trace
from smtpraft.smtp.checks.idempotency import fingerprint_of
from smtpraft.smtp.chunks import Chunks
from smtpraft.smtp.completion import completion_of
from smtpraft.smtp.header_summary import summary_of
from smtpraft.smtp.policy import STRANGER, Rights
from smtpraft.smtp.proxy import V2_SIGNATURE, ProxyError, ProxyHeader
from smtpraft.smtp.scanner import COMMAND_BYTES_MAX_EXTENDED, CommandLines, ContentReader
from tests.rig.growth import LETTER, NUMBER, TEXT, Parser

MESSAGE_BYTES: Final = 100_000
"""Below the limits of a header and of a field."""
SEGMENT_BYTES: Final = 1400
"""Parsers of a stream are fed as the network feeds them."""
SEND_OPTIONS: Final = ComposeOptions(SizeLimits(1 << 30, VALUES_MAX), LEVEL)
"""Of a posted message: too high to refuse what the limit on values lets pass."""

_NOW: Final = dt.datetime(2030, 1, 1, tzinfo=dt.UTC)
_KEY: Final = Ed25519PrivateKey.from_private_bytes(bytes(32))


def _each(*texts: str) -> tuple[bytes, ...]:
    """Return the texts in UTF-8, with `…` for the place of the generated text."""
    return tuple(text.encode("utf-8", "surrogateescape").replace("…".encode(), TEXT) for text in texts)


def _text(data: bytes) -> str:
    return data.decode("utf-8", "replace")


def _segments(data: bytes) -> list[bytes]:
    return [data[at : at + SEGMENT_BYTES] for at in range(0, len(data), SEGMENT_BYTES)]


def _letters(*fields: str) -> tuple[bytes, ...]:
    return _each(*(f'{{"from": "a@b", "to": "a@b", {each}}}' for each in fields))


def _composed(body: bytes) -> None:
    list(compose_json(SEND_OPTIONS, [body]))


_LIST_FRAMES: Final = _letters('"cc": […"a@b"]', '"attachments": […{"filename": "a", "content": ""}]', '"text": …')
_LIST_TOKENS: Final = (*_each('"a@b",', '"ü <a@ü>",', "\\", "1"), b'{"filename": "%b", "content": ""},' % (b"a" * 200))


def _shown_to_a_milter(content: bytes) -> None:
    draft = MessageDraft(FilteredMail("", "", content=content), has_leading_space=False)
    for data in list(draft.header_data()):
        draft.change(milter.MilterAnswer.CHANGE_HEADER, bytes(4) + data.partition(b"\0")[0] + b"\0\0")
        draft.change(milter.MilterAnswer.ADD_HEADER, data)
    draft.store()


def _milter_changes(segments: Sequence[bytes]) -> None:
    draft, buffer = MessageDraft(FilteredMail("", "", content=b"A: 1\r\n\r\n"), has_leading_space=True), bytearray()
    for segment in segments:
        buffer += segment
        while found := milter.take_packet(buffer, 1 << 20):
            draft.change(*found)
    draft.store()


_MILTER_CHANGES: Final = tuple(
    milter.packet(text[:1], text[1:])
    for text in (b"hA\0x\0", b"m\0\0\0\1A\0\0", b"m\0\0\1\0A\0x\0", b"bx", b"+<a>\0", b"-a\0", b"e<>\0", b"?")
)

# A letter with an umlaut; accents of two classes, which normalising sorts; a ligature of 18 letters; an Arabic letter,
# a vowel mark and a non-joiner; a soft hyphen.
_UNICODE: Final = (LETTER, *_each("ü", "\u0301", "\u0316", "\ufdfa", "\u0628", "\u064b", "\u200c", "\u00ad"))
_ADDRESS: Final = (*_each("a", "a.", "-", "@", "@a,", '"', "\\", '\\"', "<", ">", " ", "[", ":", "ü."), *_UNICODE)
_FIELD: Final = (
    LETTER,
    *_each("a", " ", "\t", "ü", "ü ", "\udce9", '"', '\\"', "\\", "(", "\\(", ")", "<", ">", ",", ";", "a: ", "@", "."),
    b"a@" + LETTER + b",",
    *_each("@ü", "a@ü,", "=?", "=?utf-8?q?a?= ", " for ", "; a=", ';a="ü"', "a=", "\r\n a"),
)
_HEADER: Final = (
    b"X" + NUMBER + b": a\r\n",
    *_each("a", " ", "\r\n", ":", "a:\r\n", " a\r\n", "a\r\n", "Bcc:\r\n", "From a\r\n", "From:a@b\r\n", "To: ü\r\n"),
    *_each("Received:\r\n", "Resent-To: a\r\n", "Content-Transfer-Encoding:\r\n", "\ufeff", "1:11 "),
)
_BODY: Final = _each("a", " ", "\t", "=", ".", "\udce9", "ü ", "\r\n", "\r\n.", " \r\n", "a" * 499 + "\r\n", "-")
_PARTS: Final = (
    b"Content-Type: multipart/mixed; boundary=" + NUMBER + b"\r\n\r\n--" + NUMBER + b"\r\n",
    *_each("--b\r\n", "--bb\r\n", "--b\r\n\r\nü\r\n", "--b\r\na:ü\r\n", "--b", "--b--\r\n", "-", " ", "a:\r\n", "ü"),
    *_each("Content-Type: message/rfc822\r\n\r\n", ';boundary*1="', "\\", "(", "\r\n"),
)
_HEADERS: Final = _each("Received: a\r\n…\r\n\r\nü\r\n", "From …\r\nTo: a\r\n\r\n", "Content-Type: a/b\r\n…\r\n\r\nü")


_RULES: Final = RuleTable(
    [
        RuleSettings(header=["/^(a+)+:.*b$/", "To: a", "/é.*b$/"], quarantine=True),
        RuleSettings(remove_headers=["a", "/(a|aa)*$/"], add_header=["A: 1"], set_from="@example.org"),
        RuleSettings(helo=[".a", "/(a*)*b/"], sender=["/^((.*)+)@/"], set_sender=r"\1@b", copy_to=[r"\1@b"]),
    ]
)


def _ruled_header(section: bytes) -> None:
    _RULES.for_header(header_text(section))
    RuleDecision(_RULES, _RULES.at_mail, "a@b", is_stranger=False).edited(section)


def _ruled_address(text: str) -> None:
    search = RuleSearch(_RULES, ListIndex(), "+")
    search.for_client("users", "192.0.2.1", 25, text, text)
    search.for_address("sender", text)
    decision = RuleDecision(_RULES, _RULES.at_mail, text, is_stranger=False)
    decision.copies([], lambda name, reason: None)
    decision.sender()


def _rule(text: str) -> None:
    for key in ("client", "helo", "sender", "header", "copy_to", "add_header"):
        with contextlib.suppress(ValueError):
            parse_rule(RuleSettings(refuse=text, **{key: [text]}), 1)


def _address(text: str) -> None:
    mailbox._converted.cache_clear()
    mailbox._cached_address.cache_clear()
    mailbox.canonical_address(text)
    addresses.downgraded(text)
    addresses.check(text)
    addresses.mailbox_pieces(mailbox.repaired(text), "example.org")


def _command(rights: Rights, text: str) -> None:
    if text.startswith("FROM"):
        command.parse_mail(text, rights, lambda: True)
    else:
        command.original_recipient(command.parse_rcpt(text, True, rights, lambda: True)[0].address)


def _command_lines(segments: Sequence[bytes]) -> None:
    reader = CommandLines()
    for segment in segments:
        reader.feed(segment)
        while reader.next_command() is not None:
            pass


def _content(segments: Sequence[bytes]) -> None:
    chunks = Chunks(MESSAGE_BYTES * 2)
    chunks.begin(sum(map(len, segments)), is_last=True)
    for reader in (chunks, ContentReader(MESSAGE_BYTES * 2)):
        any(reader.feed(segment) for segment in segments)


def _proxy(data: bytes) -> None:
    reader, at = ProxyHeader(), 0
    while not reader.complete and at < len(data):
        piece = data[at : at + min(reader.wanted, SEGMENT_BYTES)]
        at += len(piece)
        reader.feed(piece)


def _scram(data: bytes) -> None:
    if data.startswith(b"c="):
        scram.Exchange(b"n,,n=a,r=a", "b").finish(data, ())
    else:
        scram.Exchange(data, "b")


def _srs(text: str) -> None:
    srs.rewritten(f"{text}@example.org", "example.net", bytes(srs.KEY_BYTES), 0)
    srs.original(text, bytes(srs.KEY_BYTES), 0)


def _return_path(text: str) -> None:
    returnpath.address_for("00000000N000", 10**12, f"{text}@example.org", "example.net", bytes(srs.KEY_BYTES))
    returnpath.original(text, bytes(srs.KEY_BYTES), 0)


def _report(message: bytes) -> None:
    returnpath.mentioned_in(reports.read_report([message]).text, 5)


_PATH_HEAD: Final = "r-n000-1nw5t3k8c2mq0zh-"
_REPORT_FRAMES: Final = _each(
    "…",
    "X-Failed-Recipients: …\r\n\r\n",
    "Content-Type: multipart/report…\r\n\r\n",
    "Content-Type: multipart/report; boundary=b\r\n\r\n…",
    "Content-Type: message/delivery-status\r\n\r\n…",
    "Content-Type: message/delivery-status\r\n\r\nAction: failed\r\nDiagnostic-Code: …",
    "Content-Type: message/delivery-status\r\n\r\nAction: failed\r\nFinal-Recipient: utf-8;…",
    "Content-Type: message/feedback-report\r\n\r\nFeedback-Type: abuse\r\n…",
    "Content-Transfer-Encoding: quoted-printable\r\n\r\n…",
)
_REPORT_TOKENS: Final = (
    b"Action: failed\r\nDiagnostic-Code: " + NUMBER + b"\r\n",
    b"Original-Rcpt-To: " + NUMBER + b"\r\n",
    *_each("a", " ", ",", ";", '"', "=", "\r\n", "\r\n ", "\udce9", "\\x{41}", "; boundary ", "--b\r\n", _PATH_HEAD),
    *_each("--b\r\nContent-Type: multipart/mixed; boundary=b\r\n\r\n"),
)


def _on_the_loop(message: bytes) -> None:
    """What a node does with any message, whatever its next server offers."""
    trace.count_received([message])
    trace.message_id_of([message])
    subject_text(summary_of(message, with_key=True, with_subject=True).subject)
    completion_of([message], True)
    author_domain(message)
    suits_all([message])
    lines.any_long(mending.mended([message]))
    mending.delivered_end(message)  # unlike `mended` it has no quick path, so their patterns run at both sizes
    authors_of(message)


def _converted(message: bytes) -> None:
    mailbox._converted.cache_clear()
    fitted(message, ContentLimits(eight_bit=True, utf8_header=True))


def _field(field: bytes) -> None:
    mailbox._converted.cache_clear()
    header.folded(asciiheader.in_ascii(field, force_ascii=True))


def _notice(message: bytes, address: str = "a@example.org", said: str = "no") -> None:
    mailbox._converted.cache_clear()
    answer = answer_of(Reply(550, said), "RCPT TO")
    recipient = bounce.ReportedRecipient(address, answer, "5.0.0", False, "example.org", original=f"rfc822;{address}")
    returned = bounce.OriginalMessage("id", "b@example.org", 0, [message])
    bounce.notification(returned, [recipient], hostname="example.net", now_ms=0, token="t")


@functools.cache
def _signer() -> Signer:
    pem = _KEY.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return Signer([DkimKey("example.org", "s", pem)], lambda blocks: blocks)


_SIGNATURE: Final = "DKIM-Signature: v=1; a=rsa-sha256; d=a; s=a; b=; bh=" + b64encode(
    hashlib.sha256(b"\r\n").digest()
).decode("ascii")


def _checked(message: bytes) -> None:
    """What the sender checks do with a message before they ask DNS."""
    mailbox._converted.cache_clear()
    finished(checks._read([message], "example.org"))


def _dkim_key(record: str) -> None:
    verifier._key.cache_clear()
    verifier.verify(verifier.PendingSignature("a", "a", b"rsa", False, b"", bytes(32)), [record])


class _OneRecord:
    """DNS in which every name has the same TXT record, and an address."""

    def __init__(self, text: str) -> None:
        self._text = text

    async def texts(self, name: str) -> Found[str]:
        return Found(Kind.FOUND, (self._text,))

    async def addresses(self, host: str, *, ipv6: bool) -> Found[str]:
        return Found(Kind.FOUND, ("192.0.2.2",))

    async def pointers(self, address: str) -> Found[str]:
        return Found(Kind.FOUND, ("a.example",))


def _spf(record: str) -> None:
    evaluation = spf.evaluate(cast(Any, _OneRecord(record)), "192.0.2.1", "a." * 100 + "a@a.example")
    with contextlib.closing(asyncio.new_event_loop()) as loop:
        loop.run_until_complete(evaluation)


def _sendmail(text: bytes) -> None:
    mailbox._converted.cache_clear()
    compose(text, Author("a@example.org", "example.org"), ["b"], from_header=True)


def _replies(segments: Sequence[bytes]) -> None:
    parser = ReplyParser()
    for segment in segments:
        for reply in parser.feed(segment):
            Extensions.parse(reply)
            answer_of(reply, "DATA")


def _program_answers(segments: Sequence[bytes]) -> None:
    parser = AnswerParser()
    for segment in segments:
        if not parser.is_closing:
            parser.expect_answer()
        parser.feed(segment)


def _record(kind: str, data: bytes, owner: bytes = b"\xc0\x0c") -> bytes:
    """Return a resource record, and a separator by which `_dns_answer` counts them."""
    return owner + struct.pack(">HHIH", dns.TYPES[kind], 1, 60, len(data)) + data + b"|"


_LONGEST_NAME: Final = ".".join("a" * 127)


def _dns_answer(text: bytes) -> tuple[bytes, str]:
    kind, _, records = text.partition(b" ")
    question = dns.wire_name(_LONGEST_NAME) + struct.pack(">HH", dns.TYPES[kind.decode()], 1)
    head = struct.pack(">6H", 1, 0x8180, 1, records.count(b"|"), 0, 0)
    return head + question + records.replace(b"|", b""), kind.decode()


def _dns(answer: tuple[bytes, str]) -> None:
    message, kind = answer
    readers: dict[str, Callable[[bytes], object]] = {"MX": dns.exchanger, "TXT": dns.text, "A": dns.address}
    for record in dns.read(message, 1, _LONGEST_NAME, kind).records:
        readers[kind](record)


def _certificate(names: Sequence[str], serial: int = 1) -> bytes:
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "a")])
    builder = x509.CertificateBuilder(subject, subject, _KEY.public_key(), serial, _NOW, _NOW)
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
    builder = builder.add_extension(x509.SubjectAlternativeName(map(x509.DNSName, names)), critical=False)
    return builder.sign(_KEY, None).public_bytes(serialization.Encoding.DER)


def _dane_of_names(text: bytes) -> tuple[list[Tlsa], list[bytes]]:
    authority = _certificate(["a"], 2)
    return [Tlsa(dane.TA, 0, 0, authority)], [_certificate(_text(text).split(",")), authority]


def _dane_of_records(text: bytes) -> tuple[list[Tlsa], list[bytes]]:
    """Return a TLSA record or a certificate of the chain for each word; all authorities vouch for each other."""
    records, chain = [Tlsa(dane.TA, 1, 1, bytes(32))], [_certificate(["a"])]
    for serial, word in enumerate(text.split(), 2):
        if word.startswith(b"digest"):
            records.append(Tlsa(dane.TA, 1, 2, bytes(64)))
        elif word.startswith(b"published"):
            records.append(Tlsa(dane.TA, 0, 0, _certificate(["a"], serial)))
        else:
            chain.append(_certificate(["a"], serial))
    return records, chain


def _dane(given: tuple[list[Tlsa], list[bytes]]) -> None:
    dane.check(*given, ["mx.example.org"], _NOW)


def _der(content: bytes) -> bytes:
    for _ in range(2):
        content = b"\x30\x83" + len(content).to_bytes(3) + content
    return content


@functools.cache
def _idle_loop() -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()
    loop.close()  # the parser only keeps it
    return loop


def _http(segments: Sequence[bytes]) -> None:
    parser = HttpRequestParser(BaseProtocol(_idle_loop()), _idle_loop(), 1 << 20)
    for segment in segments:
        for request, _ in parser.feed_data(segment)[0]:
            len(request.url.query)


_COMMANDS: Final = _each(
    "TO:<…>", "TO:<…@a>", "TO:<a@…>", "TO:<@…", 'TO:<"…', "TO:…", "TO:<a@b> ORCPT=a;…", "FROM:<a@b> …"
)
_ADDRESSES: Final = _each("…", "…@example.org", "a@…", '"…"@a', "a@[…]")
_FIELDS: Final = _each(*(f"{name}: ü…\r\n" for name in ("To", "Subject", "Received", "Content-Type", "References")))
_ENCODINGS: Final = ("8bit", "quoted-printable", "base64", "x-other")
_MULTIPART: Final = "Content-Type: multipart/mixed; boundary=b\r\n\r\n--b\r\n…\r\nü\r\n"

PARSERS: Final[dict[str, Parser]] = {
    # ---- what a client says ----
    "proxy": Parser(
        _proxy,
        0xFFFF,
        (b"PROXY TCP6 " + TEXT + b"\r\n", V2_SIGNATURE + b"\x21\x11\xff\xff" + TEXT),
        _each("a", " ", ":", "\r", "\0"),
        (ProxyError,),
    ),
    "command-lines": Parser(
        _command_lines, MESSAGE_BYTES, (TEXT,), _each("a", " ", "\r", "\n", "\r\n", "\0", "ü"), prepare=_segments
    ),
    **{
        name: Parser(
            functools.partial(_command, rights),
            COMMAND_BYTES_MAX_EXTENDED,
            _COMMANDS,
            (*_ADDRESS, *_each("+41", "a=b ")),
            (command.CommandRefused,),
            _text,
        )
        for name, rights in (("command", STRANGER), ("loose-command", Rights(loose_syntax=True, home_domain="a")))
    },
    "domain": Parser(_address, 3 * mailbox.DOMAIN_CHARS_MAX, _ADDRESSES, _ADDRESS, (ValueError,), _text),
    "address": Parser(_address, 20_000, _ADDRESSES, _ADDRESS, (ValueError,), _text),
    "srs": Parser(
        _srs,
        COMMAND_BYTES_MAX_EXTENDED,
        _each("…", "SRS0=AAAAAAAA=AA=…", "SRS1=…"),
        _each("a", "=", "a.", "+", "ü"),
        (srs.Expired,),
        _text,
    ),
    "return-path": Parser(
        _return_path, COMMAND_BYTES_MAX_EXTENDED, _each("…", f"{_PATH_HEAD}…"), _each("a", "=", "a.", "ü"), (), _text
    ),
    "report": Parser(_report, reports.READ_BYTES_MAX - 1000, _REPORT_FRAMES, _REPORT_TOKENS),
    "reply words": Parser(
        functools.partial(means_dead, "5.1.1"),
        REPLY_CHARS_MAX,
        _each("550 5.1.1 …"),
        _each("a", "A", ".", " ", "<", ">", "@", "\n5.1.1", "http://", "user "),
        prepare=_text,
    ),
    "scram": Parser(
        _scram,
        4096,
        _each("n,a=…", "n,,n=…,r=a", "n,,n=a,r=…", "c=biws,r=ab…", "c=…,r=ab,p=a"),
        _each("a", ",", "=", "=2C", ",p=", ",p=a", ",r=", "ü"),
        (scram.Malformed,),
    ),
    "saslprep": Parser(saslprep.prepared, 255, (TEXT,), (b"a", *_UNICODE), prepare=_text),
    "content": Parser(_content, MESSAGE_BYTES, (TEXT,), (*_BODY, b"\r", b"\n", b"\n.", b"\0", b"\r\n."), (), _segments),
    "line-ends": Parser(lineends.crlf, MESSAGE_BYTES, _each("…", "…\n"), _each("a", "\r", "\n", ".")),
    # ---- the text of a message ----
    "header": Parser(_on_the_loop, 40_000, _HEADERS, _HEADER, (UnclearAuthor,)),
    "author": Parser(author_domain, 4000, _each("From: …\r\n", "From: a@…\r\n"), _FIELD),
    "authors": Parser(
        authors_of, 4000, _each("From: …\r\n", "From: a@…\r\n", "From: … <a@b>\r\n"), _FIELD, (UnclearAuthor,)
    ),
    "field": Parser(_field, 30_000, _FIELDS, _FIELD),
    "summary": Parser(
        lambda section: summary_of(section, with_key=True, with_subject=True),
        40_000,
        _each("From:…\r\n", "Idempotency-Key:…\r\n", "Subject:…\r\n"),
        (*_FIELD, b"; ", b"; any-text"),
    ),
    "fields": Parser(_converted, 40_000, _HEADERS, _HEADER),
    "body": Parser(
        _converted,
        3 * MESSAGE_BYTES,
        _each(
            "\r\n…", "Content-Type: a/b\r\n\r\nü…", *(f"Content-Transfer-Encoding: {e}\r\n\r\nü…" for e in _ENCODINGS)
        ),
        _BODY,
    ),
    "parts": Parser(_converted, 25_000, _each(_MULTIPART, "Content-Type: multipart/mixed…\r\n\r\nü"), _PARTS),
    "notice": Parser(_notice, 25_000, _each(_MULTIPART, "To: …\r\n\r\n"), (*_PARTS, *_each("ü ", "a@ü,", '\\"'))),
    "notice-reply": Parser(
        lambda text: _notice(b"\r\n", text[:500], text), 10_000, (TEXT,), (*_ADDRESS, b"\n", b"+41"), prepare=_text
    ),
    "route-author": Parser(
        lambda message: author.with_author(("a@example.org", ""), [message]),
        author.FIELD_BYTES_MAX - 100,
        _each("From: …\r\n\r\n", "From: … <a@b>\r\n\r\n"),
        (*_ADDRESS, *_each("(", "\\(", "a@b ", "=?a?q?")),
    ),
    "signed-header": Parser(
        lambda message: _signer().signed(b"Received: a\r\n", [message], 0),
        40_000,
        _each(
            "From: a@example.org\r\n…\r\n\r\n", "From: a@…example.org\r\n\r\n", "From: a@example.org\r\nTo: …\r\n\r\n"
        ),
        (*_HEADER, b"a."),
    ),
    "signed-body": Parser(lambda text: sum(map(len, relaxed_text([text]))), 10 * MESSAGE_BYTES, (TEXT,), _BODY),
    "checked-header": Parser(
        _checked,
        40_000,
        _each(f"{_SIGNATURE}; h=from:a:to\r\n…\r\n\r\n", f"{_SIGNATURE}; h=from; c=relaxed/relaxed\r\n\r\n…"),
        (*_HEADER, *_each("Authentication-Results", "Authentication-Results: example.org\r\n", "DKIM-Signature:\r\n")),
    ),
    "dkim-signature": Parser(
        _checked,
        verifier.FIELD_BYTES_MAX - 200,
        _each(*(f"{_SIGNATURE}; h=from{tag}…\r\nFrom: a@b\r\n\r\n" for tag in ("", "; i=@", "; x=", "; z="))),
        (b";a" + NUMBER + b"=", *_each("a", "1", " ", ";", "; ", ":a", "=", "a.", "ü", "\r\n ")),
    ),
    "authentication-results": Parser(_checked, 40_000, _each("Authentication-Results:…\r\n\r\n"), _FIELD),
    "shown-header": Parser(
        readable_fields,
        64 * 1024,
        _each("…", "a: …", "a: =?utf-7?q?…?="),
        (*_each("a", " ", "+", "?", "=?", "=?a?q?", "=?utf-8?b?YQ?=", "a:\r\n", "\r\n "), b"=?" + NUMBER + b"?q?a?="),
    ),
    "sendmail-header": Parser(_sendmail, 40_000, _HEADERS, _HEADER, (CommandError,)),
    "sendmail-addresses": Parser(
        _sendmail, 30_000, _each("To: …\n\n", "To: <…>\n\n"), (*_FIELD, b"a,", b"["), (CommandError,)
    ),
    # ---- what other servers say ----
    "reply": Parser(
        _replies,
        60_000,
        _each("…250 a\r\n", "250-a\r\n250 …\r\n"),
        (b"250-" + NUMBER + b"\r\n", *_each("250-\r\n", "250 a\r\n", "250-AUTH ", "a ", " ", "\r", "ü", "5.")),
        (MalformedReply,),
        _segments,
    ),
    "program's answer": Parser(
        _program_answers,
        ANSWER_BYTES_MAX,
        _each("HTTP/1.1 200 OK\r\n…\r\n\r\n", "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n…"),
        _each("Content-Length: 1\r\n", "Connection", "HTTP/1.1 100 a\r\n\r\n", "1\r\na\r\n", "0\r\n", " ", "\r", "\n"),
        (MalformedReply,),
        _segments,
    ),
    "dovecot": Parser(
        dovecot_link._unescaped, dovecot_link.LINE_BYTES_MAX, (TEXT,), _each("a", "\x01", "\x01t"), prepare=_text
    ),
    "dns": Parser(
        _dns,
        14 * dns.RECORDS_MAX,  # of the shortest
        _each("MX …", "TXT …", "A …"),
        (
            _record("A", bytes(4)),
            _record("MX", b"\0\0\xc0\x0c"),
            _record("CNAME", b"\xc0\x0c"),
            _record("TXT", bytes(dns.TEXT_PIECES_MAX)),
            _record("MX", b"\0\0\1a\0", owner=b"\0"),
            _record("A", bytes(4), owner=b"\0"),
        ),
        (ValueError,),
        _dns_answer,
    ),
    "dmarc-authors": Parser(
        lambda message: finished(author_domains(finished(section_pieces([message])))),
        16_000,
        _each("From: …\r\n", "From: a@…\r\n", "From: " + "@(" * 49 + "…\r\n", "From: =?a?q?…?=\r\n", "…"),
        _each("a", "a.", " ", ". ", "@", "(", "<", "=?", "=40", "=?a?b?QA?= ", "ü", "\r\n ", "From:\r\n", "from\r\n"),
    ),
    "spf-record": Parser(
        _spf,
        3000,  # a record that includes itself is read eleven times
        _each("v=spf1 …", "v=spf1 x=…", "v=spf1 exists:…", "v=spf1 a:a.…", "v=spf1 include:a.example …"),
        _each("a", "1", " ", "a.", "-", "/", "%", "%{", "%{s}", "%{p}", "ip4:192.0.2.2 ", "ip6:::1 ", "x=a ", "a "),
        prepare=_text,
    ),
    "dkim-key": Parser(
        _dkim_key,
        verifier.RECORD_CHARS_MAX - 20,
        _each("…", "p=…", "p=MIIB…", "p=MAIC; h=…"),
        (b";a" + NUMBER + b"=", *_each("A", " ", ";", "; ", ":", "=", "p", "ü")),
        prepare=_text,
    ),
    "dmarc-record": Parser(
        lambda text: dmarc.record_of([text]),
        dmarc.RECORD_CHARS_MAX - 20,
        _each("v…", "v=DMARC1;…", "v=DMARC1; rua=…"),
        (b";a" + NUMBER + b"=", *_each("a", " ", ";", ",", ", ", ",a", "=", "ü")),
        prepare=_text,
    ),
    "mta-sts-record": Parser(
        lambda text: policy_id([text]),
        65_000,
        _each("v=STSv1…", "v=STSv1;…"),
        _each("a", " ", ";", "id="),
        prepare=_text,
    ),
    "mta-sts-policy": Parser(
        lambda text: parse_policy(text).allows("mx.example.org"),
        64 * 1024,
        _each("version: STSv1\nmode: enforce\nmax_age: 1\n…", "version: STSv1\nmode: enforce\nmax_age: 1\nmx: …"),
        (NUMBER + b":\n", *_each("a", " ", ":", "\n", "mx:a\n", "*.", "ü")),
        (BadPolicy,),
        _text,
    ),
    "certificate-names": Parser(
        _dane, 60_000, (TEXT,), (NUMBER + b",", *_each("a", "a,", "*.", "1.", ":")), (TlsFailed,), _dane_of_names
    ),
    "certificate-key": Parser(public_key, 100_000, (TEXT,), (b"\x05\0", b"\x30\x02", b"\xff"), (ValueError,), _der),
    "dane": Parser(
        _dane,
        65_000,
        (TEXT,),
        (b"digest".ljust(80), b"published".ljust(260), b"chain".ljust(260)),  # as long as on the wire
        (TlsFailed,),
        _dane_of_records,
    ),
    # ---- milters ----
    "milter-header": Parser(_shown_to_a_milter, 40_000, _HEADERS, _HEADER, (HeaderTooLarge,)),
    "milter-changes": Parser(_milter_changes, 100_000, (TEXT,), _MILTER_CHANGES, (FilterFailed,), _segments),
    "milter-value": Parser(
        lambda text: _milter_changes([milter.packet(text[:1], text[1:])]),
        100_000,
        _each("hA\0…\0", "h…\0x\0", "+…\0", "i\0\0\0\0…"),
        _each("a", " ", "\n", "\r", "\n ", "<", ">", "\0"),
        (FilterFailed,),
    ),
    "milter-reply": Parser(
        milter.parse_reply, 16_000, _each("550 …\0", "…"), _each("a", "%", "5", "\r\n550-", "ü"), (FilterFailed,)
    ),
    "milter-options": Parser(
        functools.partial(milter.parse_options, milter.NEGOTIATE),
        4000,
        (milter.OFFER[5:] + TEXT,),
        _each("\0", "a", " ", ",", "{a} "),
        (FilterFailed,),
    ),
    # ---- the key against repeats ----
    "fingerprint for any text": Parser(
        lambda text: fingerprint_of(b"", [b"Idempotency-Key: 1" + text]),
        30_000,
        _each("…; any-text\r\n", "; any-text\r\n…", "; any-text\r\nSubject:…\r\n\r\n"),
        _each("a", " ", ";", "; any-text", "\r\n ", "Subject: a\r\n", "Idempotency-Key:\r\n"),
    ),
    "fingerprint": Parser(
        lambda text: fingerprint_of(b"", [b"Idempotency-Key: 1\r\n" + text]),
        30_000,
        _each("…", "Content-Type: multipart/a…\r\n", "Content-Type: multipart/a; boundary=b\r\n\r\n--b\r\n…"),
        _each(
            *("a", " ", "\r\n", "\r\n ", '"', "; a=b", "; boundary=", "Date:\r\n", "--b", "\r\n--b\r\n", "\r\n--b "),
            "Content-Type: multipart/a; boundary=bb\r\n\r\n--bb\r\n",
        ),
    ),
    # ---- rules ----
    "rule-header": Parser(_ruled_header, 30_000, _HEADERS, (*_HEADER, b"a :\r\n"), (RefusedByRule,)),
    "rule-from": Parser(_ruled_header, 4000, _each("From: …\r\n", "From: … <a@b>\r\n"), _FIELD, (RefusedByRule,)),
    "rule-address": Parser(_ruled_address, 500, _each("…@b", "a@…"), _ADDRESS, (RefusedByRule,), _text),
    "rule-pattern": Parser(
        _rule,
        1900,
        _each("…", "/…/", "A: …", "…@b", "550 …"),
        (*_ADDRESS, *_each("(", ")", "a*", "a|", "(?-i)", "\\1", "1")),
        prepare=_text,
    ),
    # ---- sending by HTTP ----
    "send-field": Parser(
        _composed,
        FIELD_CHARS_MAX,
        _letters('"subject": "…"', '"headers": {"A": "…"}'),
        (LETTER, *_each("a", "a ", " ", "ü", "ü ", "=?", "=?utf-8?q?a?= ", "\\n ", ";", "\\t", '\\"')),
    ),
    "send-references": Parser(
        _composed, REFERENCES_CHARS_MAX, _letters('"headers": {"References": "…"}'), _each("<a@b> ", "a ", " ", "\\n ")
    ),
    "send-address": Parser(
        _composed,
        ADDRESS_CHARS_MAX,
        _letters('"cc": "… <a@b>"', '"cc": "…@b"', '"cc": "a@…"'),
        (*_UNICODE, *_each("a", "a.", " ", "@", "@a.a ", "<", '\\"', "\\\\")),
    ),
    "send-lists": Parser(_composed, 20_000, _LIST_FRAMES, _LIST_TOKENS),
    "send-brackets": Parser(
        _composed,
        VALUES_MAX - 1000,  # each byte may be a bracket, and counts as a value
        _LIST_FRAMES,
        (*_LIST_TOKENS, *_each("[", "{", '"')),
    ),
    "send-content": Parser(
        _composed,
        MESSAGE_BYTES,
        _letters('"text": "…"', '"html": "…", "text": "a"', '"attachments": [{"filename": "a", "content": "…"}]'),
        (LETTER, *_each("a", "AAAA", " ", "=", ".", "ü", "\\n", "\\r", " \\n", "a" * 998 + "\\n", "\\u00fc")),
    ),
    # ---- the port for ACME challenges ----
    "acme-request": Parser(
        lambda head: response_to(head, lambda token: ""),
        8000,
        _each("GET /.well-known/acme-challenge/… HTTP/1.1\r\n\r\n", "…"),
        _each("a", "/", " ", "\r\n", "GET /"),
    ),
    # ---- the admin port ----
    "http": Parser(
        _http,
        8000,
        _each(
            "GET /… HTTP/1.1\r\nHost: a\r\n\r\n", "GET /?… HTTP/1.1\r\nHost: a\r\n\r\n", "GET / HTTP/1.1\r\n…\r\n\r\n"
        ),
        _each("a", "/", "../", "%", "%41", "a=&", " ", "a:b\r\n", "\r\n"),
        (HttpProcessingError, ValueError),
        _segments,
    ),
}
