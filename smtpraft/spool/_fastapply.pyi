from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import final

from smtpraft.cluster.base.machine import Command, Item
from smtpraft.cluster.state.sessions import Sessions
from smtpraft.spool.database.store import HistoryRow
from smtpraft.spool.history_journal import JournalRecord
from smtpraft.spool.message import QueuedMessage
from smtpraft.types import NodeId

__all__ = ["Ledger", "Run"]

@final
class Run:
    @property
    def count(self) -> int: ...
    @property
    def index(self) -> int: ...
    @property
    def stamp(self) -> int: ...
    @property
    def level(self) -> int: ...
    def command(self, place: int) -> tuple[Command, int, int]: ...

@final
class Ledger:
    now_ms: int
    ended: int
    journal: list[JournalRecord] | None
    remember_if_first: Callable[[bytes, int, int, str], bool]
    @property
    def digest(self) -> bytes: ...
    @property
    def points(self) -> list[tuple[int, bytes]]: ...
    @property
    def last(self) -> int: ...
    @property
    def accepted(self) -> int: ...
    @property
    def delivered(self) -> int: ...
    def __init__(self, node: NodeId) -> None: ...
    def read(self, spans: deque[bytes | memoryview], sessions: Sessions) -> Run | None: ...
    @staticmethod
    def is_urgent(block: bytes | memoryview) -> bool: ...
    def begin(
        self,
        digest: bytes,
        now_ms: int,
        first: int,
        last: int,
        ended: int,
        history: list[HistoryRow],
        done: dict[int, None],
        deferred: dict[int, None],
    ) -> None: ...
    def applied(self, item: Item, kind: int, effect: bytes) -> None: ...
    def apply(
        self,
        run: Run,
        place: int,
        mine: list[tuple[int, int, object]],
        record_others: Callable[[Command, list[int]], Iterator[int]],
    ) -> int: ...
    def hand_over(self, numbers: Iterable[int] | None = None) -> list[QueuedMessage]: ...
