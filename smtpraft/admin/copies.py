"""The route of `smtpraft copies export`. It works without a majority."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Generator
from typing import Final

from aiohttp import web

from smtpraft.admin.answers import ApiError
from smtpraft.admin.routes import AccessRole, Handlers, get
from smtpraft.runtime.disk_thread import DiskThread

log = logging.getLogger(__name__)

_TAR: Final = "application/x-tar"

OpenArchive = Callable[[], Awaitable[Generator[bytes, None, None]]]
"""Returns the blocks of an archive. Each step of the generator blocks, and the first may raise ApiError or OSError."""


class CopyHandlers(Handlers):
    """Serves this node's copies of the mail for the mailboxes."""

    tag = "service"

    def __init__(self, open_archive: OpenArchive) -> None:
        self._open_archive = open_archive
        self._reader = DiskThread("copies-export")  # a disk that hangs holds up no other work

    @get("/v1/copies/export", AccessRole.MACHINE, answers={200: {_TAR: bytes}}, errors=(409,), timeout_s=None)
    async def export_copies(self, request: web.Request) -> web.StreamResponse:
        """Download this node's mailbox copies as a tar archive, as `smtpraft copies export` does.

        The last member is `end.json`: an archive without it was cut short.
        """
        if request.method == "HEAD":
            return web.Response(headers={"Content-Type": _TAR})
        blocks = await self._open_archive()
        response = web.StreamResponse(headers={"Content-Type": _TAR})
        try:
            try:
                block = await self._next(blocks)
            except OSError as error:
                raise ApiError(409, f"cannot read the copies: {error}") from None
            await response.prepare(request)
            while block:
                await response.write(block)
                block = await self._next(blocks)
        except ConnectionError:
            log.info("the export of the copies was not read to its end")
        finally:
            self._reader.run(blocks.close)
        return response

    async def _next(self, blocks: Generator[bytes, None, None]) -> bytes:
        return await self._reader.run(next, blocks, b"")
