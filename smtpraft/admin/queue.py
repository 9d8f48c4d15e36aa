"""The routes that list, show and change the messages in the queue."""

from __future__ import annotations

import asyncio
import logging
from typing import Annotated, Final

from aiohttp import web
from msgspec import UNSET, Meta, Struct, UnsetType

from smtpraft.admin.answers import ApiError, stream
from smtpraft.admin.requests import (
    IGNORE_INVALID,
    PAGE_ITEMS,
    PAGE_SIZE_ERROR,
    FieldRule,
    PageSize,
    ReadQuery,
    decimal,
    empty_as_absent,
    needs_one_of,
)
from smtpraft.admin.routes import ANSWER_S, JSON, AccessRole, Handlers, get, post
from smtpraft.admin.views import Cursor, MessageView, doc
from smtpraft.spool import commands
from smtpraft.spool.client import RECIPIENTS_WHOLE, SpoolClient
from smtpraft.spool.types import MessageId, MessageNotFound, parse_message_id

log = logging.getLogger(__name__)

IDS_MAX: Final = 10_000
PIECE_S: Final = 2.0
QUEUE_ID: Final = {"id": "A queue id."}


def _optional_number(text: str) -> int | UnsetType | None:
    return decimal(text, 9) if text else UNSET


_AS_TEXT: Final = FieldRule(before=lambda value: None if value is None else str(value))


class QueueQuery(ReadQuery, kw_only=True):
    """The query of the list of messages. An empty parameter counts as absent."""

    after: (
        Annotated[
            MessageId,
            doc("List the messages after this queue id: `next` of the previous page."),
            FieldRule(before=empty_as_absent, after=parse_message_id),
        ]
        | UnsetType
    ) = UNSET
    limit: Annotated[PageSize, FieldRule(PAGE_SIZE_ERROR, before=_optional_number)] = PAGE_ITEMS
    recipients: (
        Annotated[
            int,
            Meta(ge=0, le=999_999_999, description="Show at most this many recipients of each message."),
            FieldRule("recipients must be a number", before=_optional_number),
        ]
        | UnsetType
    ) = UNSET


class QueueChangeRequest(Struct):
    """The messages to change: those in `ids`, or all that are in the queue now.

    A change of all messages takes as long as it needs, and continues if the client disconnects. With `piece`, the
    response comes after about two seconds: repeat the request with `after` and `through` until `next` is null.
    """

    ids: Annotated[list[str], Meta(min_length=1, max_length=IDS_MAX), IGNORE_INVALID] | UnsetType = UNSET
    all: Annotated[bool, IGNORE_INVALID] = False
    piece: Annotated[bool, IGNORE_INVALID] = False
    after: Annotated[str | None, doc("`next` of the previous response."), _AS_TEXT] = None
    through: Annotated[str | None, doc("`through` of the previous response."), _AS_TEXT] = None


_Selection = Annotated[QueueChangeRequest, needs_one_of("ids", "all")]


class QueueChangeView(Struct):
    """The result of a change of messages."""

    action: str
    changed: int
    unknown: Annotated[list[str], doc("The given ids that are not in the queue.")]
    next: Annotated[str | None, doc("With `piece`: where to continue; null when all is done.")] | UnsetType = UNSET
    through: Annotated[str, doc("With `piece`: the last id to change. Newer messages stay.")] | UnsetType = UNSET


class MessagePageView(Struct):
    """A page of messages."""

    messages: list[MessageView]
    next: Cursor


class QueueHandlers(Handlers):
    """Reads and changes the queue."""

    tag = "queue"

    def __init__(self, client: SpoolClient) -> None:
        self._client = client

    @get("/v1/queue", AccessRole.READ, answers={200: {JSON: MessagePageView}}, timeout_s=None)
    async def list_messages(self, request: web.Request, query: QueueQuery) -> web.StreamResponse:
        """List the queued messages, oldest first.

        A page ends early if its messages have very many recipients. Continue until `next` is null.
        """
        async with asyncio.timeout(ANSWER_S):
            found = await self._client.listing(
                limit=query.limit,
                after=None if query.after is UNSET else query.after,
                recipients_max=RECIPIENTS_WHOLE if query.recipients is UNSET else query.recipients,
                linearizable=query.is_linearizable,
            )
        following = b"null" if found.following is None else b'"%s"' % found.following.encode()
        first, *others = found.messages or [b""]
        pieces = [b'{"messages": [', first, *(b", " + message for message in others), b'], "next": %s}' % following]
        return await stream(request, pieces, JSON)

    @get("/v1/queue/{id}", AccessRole.READ, parameters=QUEUE_ID, answers={200: {JSON: MessageView}}, errors=(404,))
    async def get_message(self, request: web.Request, query: ReadQuery) -> web.Response:
        """Get one queued message."""
        message = await self._client.shown(message_id(request), linearizable=query.is_linearizable)
        if message is None:
            raise MessageNotFound
        return web.Response(body=message, content_type=JSON)

    @get(
        "/v1/queue/{id}/body",
        AccessRole.OPERATE,
        parameters=QUEUE_ID,
        answers={200: {"message/rfc822": bytes}},
        errors=(404,),
        timeout_s=None,
    )
    async def get_message_body(self, request: web.Request) -> web.StreamResponse:
        """Get the content of a message."""
        return await stream(request, await self._client.body(message_id(request)), "message/rfc822")

    @post("/v1/queue/hold", errors=(409,), timeout_s=None)
    async def hold_messages(self, body: _Selection) -> QueueChangeView:
        """Hold messages: they are not delivered until they are released."""
        return await self._change("hold", commands.HOLD, body)

    @post("/v1/queue/release", errors=(409,), timeout_s=None)
    async def release_messages(self, body: _Selection) -> QueueChangeView:
        """Release held messages."""
        return await self._change("release", commands.RELEASE, body)

    @post("/v1/queue/delete", errors=(409,), timeout_s=None)
    async def delete_messages(self, body: _Selection) -> QueueChangeView:
        """Delete messages permanently, without a bounce."""
        return await self._change("delete", commands.DELETE, body)

    @post("/v1/queue/flush", errors=(409,), timeout_s=None)
    async def flush_messages(self, body: _Selection) -> QueueChangeView:
        """Retry deferred messages now."""
        return await self._change("flush", commands.FLUSH, body)

    async def _change(self, action: str, op: int, body: QueueChangeRequest) -> QueueChangeView:
        if body.all:
            return await self._change_all(action, op, body)
        if body.ids is UNSET:
            raise ApiError(400, f'send {{"ids": [1 to {IDS_MAX} queue ids]}} or {{"all": true}}')
        async with asyncio.timeout(ANSWER_S):
            ids, unknown = await self._split_known(body.ids)
            changed = await self._client.change(op, ids) if ids else 0
        log.info("queue %s ids=%d changed=%d", action, len(ids), changed)
        return QueueChangeView(action, changed, unknown)

    async def _change_all(self, action: str, op: int, body: QueueChangeRequest) -> QueueChangeView:
        after, through = _position("after", body.after), _position("through", body.through)
        changed = 0
        while True:
            async with asyncio.timeout(ANSWER_S):
                done = await self._client.change_all(op, after=after, through=through, seconds=PIECE_S)
            changed += done.changed
            after, through = done.after, done.through
            if after is None or body.piece:
                break
        log.info("queue %s ids=all changed=%d through=%s next=%s", action, changed, through, after or "-")
        if body.piece:
            return QueueChangeView(action, changed, unknown=[], next=after, through=done.through)
        return QueueChangeView(action, changed, unknown=[])

    async def _split_known(self, ids: list[str]) -> tuple[list[MessageId], list[str]]:
        """Return the `ids` that are in the queue, without duplicates, and those that are not."""
        parsed: dict[str, MessageId | None] = {}
        for text in ids:
            try:
                parsed[text] = parse_message_id(text)
            except ValueError:
                parsed[text] = None
        known = await self._client.known([message for message in parsed.values() if message is not None])
        queued = list(dict.fromkeys(message for message in parsed.values() if message in known))
        return queued, [text for text, message in parsed.items() if message not in known]


def message_id(request: web.Request) -> MessageId:
    """Return the queue id in the request's path.

    Raises:
        MessageNotFound: it is not a valid queue id.
    """
    try:
        return parse_message_id(request.match_info["id"])
    except ValueError:
        raise MessageNotFound from None


def _position(name: str, text: str | None) -> MessageId | None:
    """Return the queue id in the field `name` of a request that continues a change of all messages."""
    try:
        return None if text is None else parse_message_id(text)
    except ValueError as error:
        raise ApiError(400, f"{name}: {error}") from None
