"""The door to the compiled round: what the driver does in nearly every turn, in one go (`_round.pyx`).

Its plain twin is `Driver._do_ready`, which does all that it declines, and everything where it is not compiled.
"""

from __future__ import annotations

from typing import Protocol

from smtpraft import lane
from smtpraft.cluster.network.acknowledging import Acknowledging
from smtpraft.cluster.network.outbound import Outbound
from smtpraft.cluster.network.transport import Transport
from smtpraft.consensus import RawNode
from smtpraft.storage import WalWriter
from smtpraft.storage.fastwriter import CompiledWalWriter
from smtpraft.types import NodeId


class Round(Protocol):
    """What is needed of it."""

    def take(self, peer: NodeId, kind: int, head: bytes, tail: bytes) -> bool:
        """Give the core a usual frame of `peer`: entries, or an acknowledgement; False if it is none of these."""

    def turn(self) -> bool:
        """Carry out what the core has ready, and return True; if it is not all usual, touch nothing."""


class Parts(Protocol):
    """A driver, as far as this module looks at it."""

    core: RawNode
    writer: WalWriter
    transport: Transport


def compiled_round(driver: Parts, outbound: Outbound, acknowledging: Acknowledging) -> Round | None:
    """Return the round of `driver`, whose the other parts are; None if there is none in this process."""
    watch = getattr(driver.core, "handed_out", None)
    if not lane.ENABLED or (type(driver.core) is not RawNode and watch is None):
        return None  # A core that has a `ready` of its own would miss it.
    try:
        import smtpraft.cluster._round as _round  # `from … import` would raise a plain ImportError
    except ModuleNotFoundError as error:
        if error.name != "smtpraft.cluster._round":
            raise
        return None
    if isinstance(driver.writer, CompiledWalWriter) and isinstance(driver.transport, Transport):
        return _round.Round(driver, outbound, acknowledging, driver.writer, driver.transport.links, watch)
    return _round.Round(driver, outbound, acknowledging, None, None, watch)
