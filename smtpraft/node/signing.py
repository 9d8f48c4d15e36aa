"""Builds the DKIM signer of a node or a worker. It signs a message in the form in which delivery will send it."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache

from smtpraft.delivery.content.text import MailText
from smtpraft.dkim.keys import DkimKey, load, record_of
from smtpraft.dkim.signer import Signer


def signer_of(keys: Sequence[DkimKey]) -> Signer:
    """Return a DKIM signer that uses `keys`."""
    return Signer(keys, delivered_form)


def public_records(keys: Sequence[DkimKey]) -> dict[str, str]:
    """Return the DNS TXT record of each key, by DNS name."""
    return {key.name: _record(key.pem) for key in keys}


@lru_cache(maxsize=1024)
def _record(pem: bytes) -> str:
    return record_of(load(pem))


def delivered_form(blocks: Sequence[bytes]) -> Sequence[bytes]:
    """Return a message as delivery sends it to an 8BITMIME server: without `Bcc:` and without overlong lines."""
    return MailText(blocks).make_form(eight_bit=True, smtputf8=True).blocks
