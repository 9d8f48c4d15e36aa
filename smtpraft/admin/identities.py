"""What the world knows the nodes by: the name that each greets with, and the keys that it signs mail with.

    GET /v1/identities    what every member says of itself; of one that is silent, the name that it had

Each node hears of the others soon after it starts, and then every minute: mail that DNS sends to any of them must not
leave. Nodes of older releases do not answer, and have no such mail.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable, Iterable, Mapping
from typing import Final, Protocol

from aiohttp import web

from smtpraft.admin.views import JsonObject
from smtpraft.cluster.network.rpc import Arguments
from smtpraft.errors import SmtpRaftError
from smtpraft.types import NodeId, node_order

OPERATION: Final = "identity"
ASK_S: Final = 2.0
FIRST_S: Final = 1.0
KEEP_S: Final = 60.0
KEYS_BYTES_MAX: Final = 8 * 1024  # of names and fingerprints in one answer: nodes exchange small ones only
TEXT_MAX: Final = 255


class IdentityNode(Protocol):
    """What is needed of `cluster.Node`."""

    def members(self) -> list[dict[str, object]]: ...

    async def ask_members(
        self, operation: str, arguments: Arguments, *, timeout_s: float
    ) -> dict[NodeId, object | None]: ...


class Identities:
    """For one node."""

    def __init__(
        self, node: IdentityNode, *, hostname: Callable[[], str], keys: Callable[[], Mapping[str, str]]
    ) -> None:
        """`keys` returns the TXT records of our public keys by their names; it may take its time, in a thread."""
        self._node = node
        self._hostname = hostname
        self._keys = keys
        self._names: dict[NodeId, str] = {}

    def names(self) -> Iterable[str]:
        """Return the names of the other nodes, as far as they are known, and of this one."""
        return [self._hostname(), *self._names.values()]

    def routes(self) -> list[web.RouteDef]:
        """Return what to add to an application."""
        return [web.get("/v1/identities", self._get)]

    async def own(self, arguments: Arguments) -> object:
        """Return what this node says of itself; its keys only if `arguments` want them."""
        facts: JsonObject = {"hostname": self._hostname()}
        if arguments.get("keys"):
            facts |= fingerprints(await asyncio.to_thread(self._keys))
        return facts

    async def keep(self) -> None:
        """Hear of the others now and then, for ever."""
        pause_s = FIRST_S
        while True:
            answers = await self._ask({})
            await asyncio.sleep(pause_s)
            pause_s = KEEP_S if answers and all(answers.values()) else min(2 * pause_s, KEEP_S)

    async def _ask(self, arguments: Arguments) -> dict[NodeId, JsonObject]:
        """Return the answer of each member, empty if there is none."""
        try:
            found = await self._node.ask_members(OPERATION, arguments, timeout_s=ASK_S)
        except SmtpRaftError:
            return {}  # the node starts or stops
        answers = {node: answer if isinstance(answer, dict) else {} for node, answer in found.items()}
        heard = {node: str(answer["hostname"])[:TEXT_MAX] for node, answer in answers.items() if answer.get("hostname")}
        self._names = {node: name for node, name in (self._names | heard).items() if node in answers}
        return answers

    async def _get(self, request: web.Request) -> web.Response:
        answers = await self._ask({"keys": True})
        addresses = {str(member["id"]): member["address"] for member in self._node.members()}
        nodes = [
            {
                "id": node,
                "address": addresses.get(node),
                "hostname": self._names.get(node),
                "answers": bool(answers[node]),
                "keys": answers[node].get("keys"),
                "digest": answers[node].get("digest"),
            }
            for node in sorted(answers, key=node_order)
        ]
        return web.json_response({"nodes": nodes, "records": dict(await asyncio.to_thread(self._keys))})


def fingerprints(records: Mapping[str, str]) -> JsonObject:
    """Return `keys`, a fingerprint of each record by its name, and `digest`, one of all.

    Of very many keys only the first are in `keys`, by their names.
    """
    keys = {}
    room = KEYS_BYTES_MAX
    whole = hashlib.sha256()
    for name, record in sorted(records.items()):
        whole.update(f"{name} {record}\n".encode())
        room -= len(name) + 24
        if room >= 0:
            keys[name] = hashlib.sha256(record.encode()).hexdigest()[:16]
    return {"keys": keys, "digest": whole.hexdigest()[:16]}
