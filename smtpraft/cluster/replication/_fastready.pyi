from collections.abc import Callable, Sequence
from typing import final

from smtpraft.cluster.network.acknowledging import Acknowledging
from smtpraft.cluster.network.link import Link
from smtpraft.cluster.network.outbound import Outbound
from smtpraft.consensus import Message
from smtpraft.storage.fastwriter import CompiledWalWriter
from smtpraft.types import NodeId

__all__ = ["Round"]

@final
class Round:
    taken: int
    left: int
    def __init__(
        self,
        driver: object,
        outbound: Outbound,
        acknowledging: Acknowledging,
        writer: CompiledWalWriter | None,
        links: dict[NodeId, Link] | None,
        watch: Callable[[Sequence[Message]], None] | None,
    ) -> None: ...
    def take(self, peer: NodeId, kind: int, head: bytes, tail: bytes) -> bool: ...
    def turn(self) -> bool: ...
