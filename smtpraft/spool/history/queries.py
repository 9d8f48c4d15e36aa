"""The queries with which a search reads the histories of the other nodes.

Release 0.2.0 knows only the query `history`, which does its own paging. Requests and answers are MessagePack in it:

    {"find" or "stories": request}   ─▶   [key, size, first page]
    {"key": key, "at": offset}       ─▶   [key, size, that page]

A request for stories also has the search's filter, as "wanted". Release 0.2.0 neither sends nor reads it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from msgspec import Struct
from msgspec.msgpack import decode, encode

from smtpraft.cluster.base.queries import Members, Query
from smtpraft.cluster.network.pages import KeptAnswers, Page, read_pages
from smtpraft.spool.history.keeper import NodeFindings, NodeStories
from smtpraft.spool.history.scanning import Scan
from smtpraft.spool.selection import MailQuery
from smtpraft.types import NodeId

ASK_S: Final = 4.0  # a node's two archives may each take `SCAN_S`
STORIES_PER_REQUEST: Final = 10
ANSWER_BYTES_MAX: Final = 64 * 1024 * 1024  # a story can take 2 MB


class FindRequest(Struct):
    """Asks for the positions of the accepted messages that match, for the refusals that match, or for both."""

    scan: Scan
    accepted: bool
    refused: bool


class StoriesRequest(Struct):
    """Asks for the stories of some messages, with only the recipients that `wanted` names."""

    numbers: list[int]
    wanted: MailQuery | None = None


class _OlderRequest(Struct, omit_defaults=True):
    find: bytes = b""
    stories: bytes = b""
    wanted: bytes = b""
    key: bytes = b""
    at: int = 0


async def _find_older(members: Members, node: NodeId, request: FindRequest) -> NodeFindings:
    return decode(await _fetch(members, node, _OlderRequest(find=encode(request))), type=NodeFindings)


async def _stories_older(members: Members, node: NodeId, request: StoriesRequest) -> NodeStories:
    older = _OlderRequest(stories=encode(request.numbers), wanted=encode(request.wanted))
    return decode(await _fetch(members, node, older), type=NodeStories)


async def _fetch(members: Members, node: NodeId, request: _OlderRequest) -> bytearray:
    first = await members.ask(node, _OLDER, request)
    return await read_pages(
        first, lambda at: members.ask(node, _OLDER, _OlderRequest(key=first.key, at=at)), ANSWER_BYTES_MAX
    )


FIND: Final = Query(
    "history-find", FindRequest, NodeFindings, timeout_s=ASK_S, answer_bytes_max=ANSWER_BYTES_MAX, ask_older=_find_older
)
STORIES: Final = Query(
    "history-stories",
    StoriesRequest,
    NodeStories,
    timeout_s=ASK_S,
    answer_bytes_max=ANSWER_BYTES_MAX,
    ask_older=_stories_older,
)
_OLDER: Final = Query("history", _OlderRequest, Page, timeout_s=ASK_S)


def serve_history(
    members: Members,
    find: Callable[[FindRequest], Awaitable[NodeFindings]],
    stories: Callable[[StoriesRequest], Awaitable[NodeStories]],
) -> None:
    """Answer the searches of all nodes, of any release."""
    kept = KeptAnswers()

    async def answer_older(request: _OlderRequest) -> Page:
        if request.key:
            return kept.page(request.key, request.at)
        if request.find:
            return kept.first_page(encode(await find(decode(request.find, type=FindRequest))))
        wanted = decode(request.wanted, type=MailQuery | None) if request.wanted else None
        return kept.first_page(encode(await stories(StoriesRequest(decode(request.stories, type=list[int]), wanted))))

    members.serve(FIND, find)
    members.serve(STORIES, stories)
    members.serve(_OLDER, answer_older)
