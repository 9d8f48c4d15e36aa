"""The pending HTTP-01 challenges (RFC 8555 §8.3) of all members, in memory.

A name that all nodes share has an address for each, and the authority may ask any of them. So before a node lets the
authority validate, it sends its key authorizations to all members, as the `member_facts` query `acme-challenges`:

    request  {"authorizations": ["TOKEN.THUMBPRINT", …]}
    answer   true if the member's listener is open

A key authorization is public. A member without `[acme]`, or of an older release, declines the query.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from smtpraft.acme.messages import ORDER_S
from smtpraft.cluster.network.member_facts import MemberFacts
from smtpraft.cluster.network.rpc import Arguments, Declined
from smtpraft.config import ACME_NAMES_MAX
from smtpraft.errors import SmtpRaftError
from smtpraft.types import NodeId, node_order

OPERATION: Final = "acme-challenges"
ASK_S: Final = 2.0
TOKENS_MAX: Final = 1000
TOKEN: Final = r"[A-Za-z0-9_-]{1,128}"  # noqa: S105 - a pattern; real tokens have 43 characters
_AUTHORIZATION: Final = re.compile(rf"({TOKEN})\.{TOKEN}")


class AskingNode(Protocol):
    """The part of `cluster.Node` that this module uses."""

    member_facts: MemberFacts

    async def ask_members(
        self, operation: str, arguments: Arguments, *, timeout_s: float
    ) -> dict[NodeId, object | None]: ...


class Challenges:
    """The key authorizations that this node serves. Each is kept for as long as an order can last."""

    def __init__(
        self, node: AskingNode, is_listening: Callable[[], bool], clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._node = node
        self._is_listening = is_listening
        self._clock = clock
        self._by_token: dict[str, tuple[str, float]] = {}  # with the time of expiry; the oldest first
        node.member_facts.answer(OPERATION, self._receive)

    def find(self, token: str) -> str:
        """Return the key authorization of `token`, or "" if no such challenge is pending."""
        authorization, expiry = self._by_token.get(token, ("", 0.0))
        return authorization if self._clock() < expiry else ""

    async def share(self, authorizations: Sequence[str]) -> list[NodeId]:
        """Have all members serve `authorizations`, this one included. Return the members that do not."""
        arguments = {"authorizations": list(authorizations)}
        try:
            await self._receive(arguments)  # a node that has just joined may not know yet that it is a member
            answers = await self._node.ask_members(OPERATION, arguments, timeout_s=ASK_S)
        except SmtpRaftError:  # the node is stopping, or the authority's token is invalid: the validation fails
            return []
        return sorted((member for member, serves in answers.items() if serves is not True), key=node_order)

    async def _receive(self, arguments: Arguments) -> bool:
        given = arguments.get("authorizations")
        if not isinstance(given, list) or len(given) > ACME_NAMES_MAX:
            raise Declined(f"expected a list of at most {ACME_NAMES_MAX} key authorizations")
        for authorization in given:
            found = _AUTHORIZATION.fullmatch(authorization) if isinstance(authorization, str) else None
            if found is None:
                raise Declined("not a key authorization")
            self._by_token.pop(found[1], None)
            self._by_token[found[1]] = authorization, self._clock() + ORDER_S
            if len(self._by_token) > TOKENS_MAX:
                del self._by_token[next(iter(self._by_token))]
        return self._is_listening()
