"""Where a message is, and what became of it: each member answers for its own log, disk and queue.

where   which nodes have the message: in the log, synced, applied, in the queue
trace   its life: accepted, taken over, tried, ended; from the replicated state, with each node's `where`
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from typing import Final, Protocol

from smtpraft.admin.received import find_received, is_received_id
from smtpraft.admin.views import JsonObject
from smtpraft.cluster.base.status import NodeStatus
from smtpraft.cluster.network.rpc import Arguments
from smtpraft.errors import NotReplicated
from smtpraft.spool.client import SpoolClient
from smtpraft.spool.types import (
    ORDINAL_BITS,
    EndedMessage,
    MessageId,
    MessageInfo,
    MessageNotFound,
    Recipient,
    index_of,
    parse_message_id,
)
from smtpraft.types import NodeId, node_order

OPERATION: Final = "where"
ASK_S: Final = 2.0


class TracingNode(Protocol):
    """What is needed of `cluster.Node`."""

    def status(self) -> NodeStatus: ...

    async def read_entry(self, index: int) -> bytes: ...

    async def ask_members(
        self, operation: str, arguments: Arguments, *, timeout_s: float
    ) -> dict[NodeId, object | None]: ...


class Tracing:
    """For one node."""

    def __init__(self, node: TracingNode, client: SpoolClient) -> None:
        self._node = node
        self._client = client

    async def identify(self, text: str) -> MessageId:
        """Return the queue id that somebody means by `text`: that id, or the one in a `Received:` line.

        Raises:
            MessageNotFound: it is neither, or the message is not known any more.
        """
        if is_received_id(text.strip()):
            status = self._node.status()
            first, last = status.first_index, status.commit_index
            found = await find_received(self._node, self._client, text.strip(), first, last)
            if found is None:
                raise MessageNotFound
            return found
        try:
            return parse_message_id(text)
        except ValueError:
            raise MessageNotFound from None

    async def here(self, arguments: Arguments) -> object:
        """Return what this node has of the message `arguments["id"]`.

        Raises:
            ValueError: that is no id.
        """
        message = parse_message_id(str(arguments.get("id")))
        status = self._node.status()
        info = await self._client.get(message, linearizable=False)
        ended = None if info else await self._client.ended(message)
        index = index_of(message)
        parts = [part.number >> ORDINAL_BITS for part in info.parts] if info else [index]
        return {
            "index": index,
            "in_log": all(status.first_index <= part <= status.last_index for part in parts),
            "synced": status.durable_index >= index,
            "applied": status.applied_index >= index,
            "queued": info is not None,
            "state": info.state if info else ended.how if ended else None,
            "owner": info.owner if info else None,
            "durable_index": status.durable_index,
            "applied_index": status.applied_index,
            "role": status.role,
        }

    async def where(self, message: MessageId) -> JsonObject:
        """Return what every member has of `message`."""
        with contextlib.suppress(NotReplicated):  # without a majority: what they know is wanted all the more
            await self._client.get(message)  # what was answered with 250 is applied here after it
        answers = await self._node.ask_members(OPERATION, {"id": message}, timeout_s=ASK_S)
        nodes: list[JsonObject] = []
        for node in sorted(answers, key=node_order):
            facts = answers[node]
            row: JsonObject = {"id": node, "answers": isinstance(facts, dict)}
            nodes.append(row | facts if isinstance(facts, dict) else row)
        return {
            "id": message,
            "index": index_of(message),
            "voters": list(self._node.status().voters),
            "synced_on": [row["id"] for row in nodes if row.get("synced")],
            "nodes": nodes,
        }

    async def trace(self, message: MessageId) -> bytes | None:
        """Return the life of `message` as JSON; None: neither the queue nor the last 10,000 that left it know of it."""
        where = await self.where(message)
        info = await self._client.get(message, linearizable=False)
        ended = None if info else await self._client.ended(message)
        if info is None and ended is None:
            return None
        shown = await self._client.shown(message, linearizable=False) if info else None
        return await asyncio.to_thread(_told, where, shown, info, ended)


def _told(where: JsonObject, shown: bytes | None, info: MessageInfo | None, ended: EndedMessage | None) -> bytes:
    """For a thread: a message may have thousands of recipients, each with steps of its own."""
    life = _end(ended) if ended else _life(info) if info else []
    life.sort(key=lambda step: (step["time"] is None, step["time"] or 0))
    text = json.dumps(where | {"steps": life}).encode()
    return b'%s, "message": %s}' % (text[:-1], shown or b"null")


def _life(info: MessageInfo) -> list[JsonObject]:
    steps = [
        _step(info.accepted_ms, "accepted", info.accepted_by, f"from <{info.sender}> by {info.client_host or 'itself'}")
    ]
    if info.owner != info.accepted_by:
        steps.append(
            _step(0, "taken over", info.owner, f"owned by {info.owner} since index {info.epoch}", index=info.epoch)
        )
    steps += [_tried(recipient, info.owner) for recipient in info.recipients if recipient.last_attempt_ms]
    if info.held:
        steps.append(_step(0, "held", info.owner, "not delivered until it is released"))
    for recipient in info.recipients:
        if not recipient.state.final and recipient.next_attempt_ms:
            text = f"<{recipient.address}>: attempt {recipient.attempts + 1} is due"
            steps.append(_step(recipient.next_attempt_ms, "next", info.owner, text))
    return steps


def _end(ended: EndedMessage) -> list[JsonObject]:
    steps = [_step(ended.accepted_ms, "accepted", None, f"from <{ended.sender}>")]
    steps += [_tried(recipient, ended.node) for recipient in ended.recipients if recipient.last_attempt_ms]
    text = "left the queue" if ended.how == "done" else "deleted by an operator"
    return [*steps, _step(ended.ended_ms, ended.how, ended.node, text, index=ended.ended_index)]


def _tried(recipient: Recipient, node: NodeId) -> JsonObject:
    text = f"<{recipient.address}>: {recipient.last_status} {recipient.last_reply}".rstrip()
    return _step(recipient.last_attempt_ms, str(recipient.state.value), node, text, attempts=recipient.attempts)


def _step(time_ms: int, what: str, node: NodeId | None, text: str, **facts: object) -> JsonObject:
    return {"time": time_ms / 1000 if time_ms else None, "what": what, "node": node, "text": text, **facts}
