"""Bugs in the key against repeats: a repeat is queued, or a message that is no repeat is not."""

from __future__ import annotations

from functools import partial
from typing import Final

from .bug import Bug

_bug = partial(Bug, needs="keys")

KEYS: Final = (
    _bug("no fingerprint is stored", "spool/queue.py", "if is_keyed and not message.held:", "if False:"),
    _bug(
        "the fast path proposes mail with a key",
        "smtp/checks/repeats.py",
        "limits.may_have_key = False",
        "limits.may_have_key = True",
    ),
    _bug(
        "the same key makes a repeat",
        "smtp/checks/repeats.py",
        "envelope.fingerprint = fingerprint_of(given, blocks)",
        "envelope.fingerprint = bytes(FINGERPRINT_BYTES)",
    ),
    _bug(
        "the id of a repeat is predicted",
        "spool/client.py",
        "None if isinstance(header, KeyedAcceptHeader) and header.fingerprint else self.committed",
        "self.committed",
    ),
)
