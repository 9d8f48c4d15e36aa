"""What the nodes show to the clients of their SMTP listeners.

    GET /v1/certificates    the certificates of every member, and why a node could not load its files

People's programs know one name, with an address for each node: a node with an older certificate, or none, is found by
them and not by an operator. Nodes of older releases do not answer.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

from aiohttp import web

from smtpraft.admin.views import JsonObject
from smtpraft.cluster.network.rpc import Arguments
from smtpraft.errors import SmtpRaftError
from smtpraft.types import NodeId, node_order

OPERATION: Final = "certificates"
ASK_S: Final = 2.0


class AskingNode(Protocol):
    """What is needed of `cluster.Node`."""

    async def ask_members(
        self, operation: str, arguments: Arguments, *, timeout_s: float
    ) -> dict[NodeId, object | None]: ...


class NodeCertificates:
    """For one node."""

    def __init__(self, node: AskingNode, own: Callable[[], JsonObject]) -> None:
        """`own` returns what this node says of itself: `certificates` and `problem`."""
        self._node = node
        self._own = own

    def routes(self) -> list[web.RouteDef]:
        """Return what to add to an application."""
        return [web.get("/v1/certificates", self._get)]

    async def own(self, arguments: Arguments) -> object:
        """Answer another node."""
        return self._own()

    async def _get(self, request: web.Request) -> web.Response:
        try:
            found = await self._node.ask_members(OPERATION, {}, timeout_s=ASK_S)
        except SmtpRaftError as error:
            raise web.HTTPServiceUnavailable(text=str(error)) from None
        rows = []
        for node in sorted(found, key=node_order):
            answer = found[node]
            facts = answer if isinstance(answer, dict) else {}
            rows.append(
                {
                    "id": node,
                    "answers": bool(facts),
                    "certificates": facts.get("certificates", []),
                    "problem": facts.get("problem", ""),
                }
            )
        return web.json_response({"nodes": rows})
