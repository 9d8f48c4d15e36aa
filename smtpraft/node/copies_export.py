"""Makes the archive of this node's mailbox copies for the admin API."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from smtpraft.admin.answers import ApiError
from smtpraft.cluster.node import Node
from smtpraft.config import Config
from smtpraft.delivery.copies.archive import ArchiveHead, archive_blocks
from smtpraft.delivery.copies.files import FOLDER, file_names, read_copies
from smtpraft.delivery.copies.keeper import LEVEL_TOO_LOW, MailboxCopies
from smtpraft.features import Feature
from smtpraft.spool.client import SpoolClient

_OFF: Final = (
    "this node has no mailbox copies, because they are turned off; "
    "to keep them from now on: smtpraft config set delivery.mailbox_copies_s 3d"
)


@dataclass(frozen=True, slots=True)
class CopiesExport:
    """The parts of a node that an export needs. None of them waits for a majority."""

    node: Node
    client: SpoolClient
    copies: MailboxCopies
    data_dir: str
    member_ids: Callable[[], list[str]]
    known_settings: Callable[[], Awaitable[Config]]
    """A node that has started without a majority knows the cluster's settings, but has not applied them."""

    async def open_archive(self) -> Generator[bytes, None, None]:
        """Return the blocks of the archive. Run the generator on a thread.

        Copies that are left from before the setting was turned off are exported too. If there are none, the first
        step raises ApiError.
        """
        keep_ms = round((await self.known_settings()).delivery.mailbox_copies_s * 1000)
        state = self.copies.state()
        level = self.node.level
        members = sorted(self.member_ids())
        now_ms = self.client.now_ms()
        wall_offset_ms = self.client.to_wall_ms(now_ms) - now_ms
        folder = Path(self.data_dir, FOLDER)

        def blocks() -> Generator[bytes, None, None]:
            names = file_names(folder)
            if not names and level < Feature.MAILBOX_COPIES:
                raise ApiError(409, f"this node has no mailbox copies: {LEVEL_TOO_LOW}")
            if not names and not keep_ms:
                raise ApiError(409, _OFF)
            oldest_ms = names[0].first_ms if names else now_ms
            deleted_before_ms = min(now_ms, max(state.usage.deleted.before_ms, min(oldest_ms, now_ms - keep_ms)))
            head = ArchiveHead(
                node=self.node.id,
                members=members,
                exported_ms=now_ms + wall_offset_ms,
                is_on=keep_ms > 0,
                oldest_ms=oldest_ms + wall_offset_ms if names else None,
                deleted_before_ms=deleted_before_ms + wall_offset_ms,
                missed=state.missing.count if state.missing else 0,
                last_missed_ms=state.missing.last_ms + wall_offset_ms if state.missing else None,
            )
            yield from archive_blocks(head, read_copies(folder))

        return blocks()
