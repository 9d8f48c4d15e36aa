"""What delivery needs of the cluster's records (`spool.recordclient.Records`)."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Protocol

from smtpraft.spool.records import Space


class Remembered(Protocol):
    """Small records that outlive this node."""

    def of(self, space: Space) -> Mapping[str, bytes]:
        """Return the records of a space; it changes with them."""

    def subscribe(self, changed: Callable[[Space], None]) -> None:
        """Have `changed` called after records of a space have changed."""

    async def write(self, space: Space, key: str, value: bytes | None) -> None:
        """Write a record, or delete it if `value` is None.

        Raises:
            SmtpRaftError: it is not known to be written.
        """
