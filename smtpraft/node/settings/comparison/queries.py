"""The queries with which nodes exchange their profiles. Releases before 0.2.0 decline all of them.

settings           {node, stamps} → {node, stamps}    the stamp of each member's profile, as the sender knows it
settings-profile   {digest} → bytes                   a packed profile
settings-page      {digest, offset} → {size, data}    a part of one, for release 0.2.0
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from msgspec import Struct

from smtpraft.cluster.base.queries import Members, Query
from smtpraft.cluster.network.pages import Page, read_pages
from smtpraft.node.settings.comparison.profile import BYTES_MAX
from smtpraft.types import NodeId

ASK_S: Final = 2.0
_PAGE_BYTES: Final = 10 * 1024


class Stamp(NamedTuple):
    """The version of a member's profile. The higher of two stamps is the newer."""

    version: int
    digest: str


class Stamps(Struct):
    """The stamps that `node` knows."""

    node: NodeId
    stamps: dict[NodeId, Stamp]


class ProfileRequest(Struct):
    """Asks for the packed profile that has this digest."""

    digest: str


class _PageRequest(Struct):
    digest: str
    offset: int


class _Page(Struct):
    size: int
    data: bytes


async def _profile_older(members: Members, peer: NodeId, request: ProfileRequest) -> bytes:
    async def page_at(offset: int) -> Page:
        page = await members.ask(peer, _PAGE, _PageRequest(request.digest, offset))
        return Page(b"", page.size, page.data)

    return bytes(await read_pages(await page_at(0), page_at, BYTES_MAX))


STAMPS: Final = Query("settings", Stamps, Stamps, timeout_s=ASK_S)
PROFILE: Final = Query(
    "settings-profile", ProfileRequest, bytes, timeout_s=ASK_S, answer_bytes_max=BYTES_MAX, ask_older=_profile_older
)
_PAGE: Final = Query("settings-page", _PageRequest, _Page, timeout_s=ASK_S)


def serve_profiles(members: Members, profile: Callable[[ProfileRequest], Awaitable[bytes]]) -> None:
    """Send packed profiles to nodes of any release."""

    async def answer_older(request: _PageRequest) -> _Page:
        data = await profile(ProfileRequest(request.digest))
        return _Page(len(data), data[request.offset : request.offset + _PAGE_BYTES])

    members.serve(PROFILE, profile)
    members.serve(_PAGE, answer_older)
