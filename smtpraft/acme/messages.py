"""What the node and the process of an order send each other: one JSON object per line, over a socket pair.

node                     child
OrderRequest      →
                  ←      PendingChallenges   unless the authority has validated all names before
an empty line     →                          all members that can be reached serve the challenges
                  ←      IssuedChain or OrderFailure
"""

from __future__ import annotations

import enum
from typing import Final

from msgspec import Struct

ORDER_S: Final = 180.0  # for a whole order; the library waits up to 90 s for validation and issuance
LINE_BYTES_MAX: Final = 64 * 1024  # a real chain has 3 to 6 KiB
QUOTED_CHARS_MAX: Final = 400


class FailureKind(enum.Enum):
    """The kinds of failure, which differ in how soon the order may be repeated."""

    UNREACHABLE = "unreachable"
    """The order failed before it counted against a limit of the authority."""
    REFUSED = "refused"
    """The authority refused the order, or did not complete it."""
    CHALLENGE = "challenge"
    """The authority could not validate a name."""
    UNUSABLE = "unusable"
    """The authority issued a certificate that does not serve us."""


class OrderRequest(Struct, frozen=True):
    """Everything that the child needs. It never sees the certificate's private key."""

    directory: str
    authorities: str
    """The root certificates for the authority's HTTPS server, in PEM; "" for those of the system."""
    contact: str
    account_key: bytes
    csr: bytes


class PendingChallenges(Struct, frozen=True, tag=True):
    """The key authorizations (RFC 8555 §8.1) that the authority will ask for."""

    authorizations: list[str]


class IssuedChain(Struct, frozen=True, tag=True):
    """The new certificate and its chain, in PEM."""

    pem: bytes


class OrderFailure(Struct, frozen=True, tag=True):
    """Why an order failed. `problem` ends with the remedy."""

    kind: FailureKind
    problem: str
    retry_after_s: int = 0
    """The least wait that the authority asked for."""


def quoted(text: object) -> str:
    """Return text from the authority as one short line of printable ASCII."""
    whole = str(text)
    line = "".join(char if " " <= char <= "~" else " " for char in whole[:QUOTED_CHARS_MAX])
    return line + "..." if len(whole) > QUOTED_CHARS_MAX else line
