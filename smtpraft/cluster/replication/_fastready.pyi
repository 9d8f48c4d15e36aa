from collections.abc import Callable, Sequence
from typing import final

from smtpraft.cluster.network.link import PeerLink
from smtpraft.consensus import Message
from smtpraft.storage.fastwriter import CompiledWalWriter
from smtpraft.types import NodeId

__all__ = ["FastReady"]

@final
class FastReady:
    fast_turns: int
    slow_turns: int
    def __init__(
        self,
        driver: object,
        writer: CompiledWalWriter | None,
        links: dict[NodeId, PeerLink] | None,
        watch: Callable[[Sequence[Message]], None] | None,
    ) -> None: ...
    def take(self, peer: NodeId, kind: int, head: bytes, tail: bytes) -> bool: ...
    def turn(self) -> bool: ...
