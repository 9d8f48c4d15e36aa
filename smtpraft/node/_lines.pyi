from collections.abc import Callable
from typing import Any, final

from smtpraft.spool.messagelog import MessageEvent, Sink

__all__ = ["EventLines"]

@final
class EventLines:
    as_json: bool
    node_and_term: Callable[[], Any]
    def __init__(
        self, node_and_term: Callable[[], Any], thread: object, wake: Callable[[], object], decline: Sink
    ) -> None: ...
    def __call__(self, name: str, event: MessageEvent) -> None: ...
    def take(self) -> str: ...
    def add(self, created: float, name: str, event: MessageEvent, node_and_term: object, thread: str) -> bool: ...
