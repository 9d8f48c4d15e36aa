"""Read-only queries that each member answers for itself, such as those behind the cluster-wide status page.

They are sent as requests (`rpc.py`), outside Raft. If a member is down, too slow, or too old to know the query, only
its own answer is missing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Final, Protocol

from smtpraft.cluster.network.rpc import Arguments, Declined
from smtpraft.errors import NotReplicated, OutcomeUnknown, Stopped
from smtpraft.types import NodeId

NOT_RUNNING: Final = "the node is not running"
"""The text with which a node that stops declines every query, in all releases."""

Answering = Callable[[Arguments], Awaitable[object]]


class Requester(Protocol):
    """The part of `Requests` that this module uses."""

    async def ask(self, peer: NodeId, operation: str, arguments: Arguments, timeout_s: float) -> object: ...


class MemberFacts:
    """The registry of queries that a node answers, and the means to ask all members. Event loop thread only."""

    def __init__(self, me: NodeId) -> None:
        self._me = me
        self._answering: dict[str, Answering] = {}
        self._is_closed = False

    def close(self) -> None:
        """Decline all queries from now on. Call it before the parts that answer them are closed."""
        self._is_closed = True

    def answer(self, operation: str, answering: Answering) -> None:
        """Register the handler of `operation`. Its result is sent as MessagePack, and must fit in 12 KiB."""
        assert operation not in self._answering, operation
        self._answering[operation] = answering

    def knows(self, operation: str) -> bool:
        """True if this node answers `operation`."""
        return operation in self._answering

    async def carry_out(self, operation: str, arguments: Arguments) -> object:
        """Return this node's own answer. Raises Stopped after `close`."""
        if self._is_closed:
            raise Stopped(NOT_RUNNING)
        return await self._answering[operation](arguments)

    async def ask_all(
        self, requests: Requester, members: Iterable[NodeId], operation: str, arguments: Arguments, timeout_s: float
    ) -> dict[NodeId, object | None]:
        """Return the answer of each of `members`, or None for those that do not answer within `timeout_s`."""

        async def ask(node: NodeId) -> object | None:
            try:
                if node == self._me:
                    async with asyncio.timeout(timeout_s):
                        return await self.carry_out(operation, arguments)
                return await requests.ask(node, operation, arguments, timeout_s)
            except (Declined, NotReplicated, OutcomeUnknown, Stopped, TimeoutError):
                return None

        nodes = list(members)
        return dict(zip(nodes, await asyncio.gather(*map(ask, nodes)), strict=True))
