"""The request that posts a message to a program. No I/O.

    POST /path HTTP/1.1
    Content-Type: message/rfc822
    Content-Length: …                   never chunked, so that the program can recognise a request that was cut
    Idempotency-Key: …
    Mail-From: ann@example.net          percent-encoded; empty for the null sender
    Rcpt-To: a@example.org, b@…         percent-encoded

    Return-Path: <ann@example.net>
    X-Original-To: a@example.org        one for each recipient; Action Mailbox routes by it
    the message

Invariant: the key and the body are the same on every node and at every try, because a program recognises a repeat by
its key or by its body. So neither may depend on a node, an attempt or a time, not even on `MessageInfo.accepted_ms`.
"""

from __future__ import annotations

import hashlib
from base64 import b64encode
from collections.abc import Sequence
from typing import Final
from urllib.parse import quote, urlsplit

from smtpraft.delivery.attempt import OutgoingMail
from smtpraft.spool.types import MessageInfo, Recipient

RECIPIENTS_PER_REQUEST: Final = 20  # so that `Rcpt-To` stays below the 8 KB that nginx allows for a field
KEY_HASH_CHARS: Final = 16


def next_group(info: MessageInfo, pending: Sequence[Recipient]) -> list[Recipient]:
    """Return the first of `pending`, as many as one request may have. `pending` is sorted by sender.

    The recipients of a group share their result. So a later try finds whole groups pending, and forms them again.
    """
    sender = info.sender_for(pending[0])
    return [recipient for recipient in pending[:RECIPIENTS_PER_REQUEST] if info.sender_for(recipient) == sender]


def common_lines(url: str, user: str, password: bytes) -> bytes:
    """Return the request line and the fields that all requests to `url` share. Without a `user` there is no login."""
    parts = urlsplit(url)
    lines = [f"POST {parts.path} HTTP/1.1", f"Host: {parts.netloc}", "User-Agent: smtpraft"]
    if user:
        lines.append(f"Authorization: Basic {b64encode(user.encode() + b':' + password).decode()}")
    lines.append("Content-Type: message/rfc822")
    return "".join(f"{line}\r\n" for line in lines).encode("ascii")


def message_lines(mail: OutgoingMail, beginning: Sequence[bytes]) -> bytes:
    """Return all that lies between `common_lines` and the message. The addresses have passed `addresses.check`.

    `beginning` is `StoredText.beginning`. The key includes a hash of it, because queue ids recur after a restore.
    """
    originals = "".join([f"X-Original-To: {address}\r\n" for address in mail.recipients])
    added = f"Return-Path: <{mail.sender}>\r\n{originals}".encode()
    digest = hashlib.sha256(added)
    for block in beginning:
        digest.update(block)
    fields = (
        f"Content-Length: {len(added) + mail.text.unconverted.size_bytes}\r\n"
        f"Idempotency-Key: {mail.id}-{digest.hexdigest()[:KEY_HASH_CHARS]}\r\n"
        f"Mail-From: {_encoded(mail.sender)}\r\n"
        f"Rcpt-To: {', '.join(map(_encoded, mail.recipients))}\r\n\r\n"
    )
    return fields.encode("ascii") + added


def _encoded(address: str) -> str:
    return quote(address, safe="@+=")
