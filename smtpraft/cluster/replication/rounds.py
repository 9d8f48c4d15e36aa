"""Loader and interface of the driver's compiled fast path (`_fastready.pyx`).

`Driver._do_ready` is the pure-Python implementation. It handles all work that the fast path declines, and all work if
the extension is not built.
"""

from __future__ import annotations

from typing import Protocol

from smtpraft import compiled
from smtpraft.cluster.network.acknowledging import Acknowledging
from smtpraft.cluster.network.outbound import Outbound
from smtpraft.cluster.network.transport import Transport
from smtpraft.consensus import RawNode
from smtpraft.storage import WalWriter
from smtpraft.storage.fastwriter import CompiledWalWriter
from smtpraft.types import NodeId


class Round(Protocol):
    """The interface of the driver's fast path."""

    def take(self, peer: NodeId, kind: int, head: bytes, tail: bytes) -> bool:
        """Pass an append or an acknowledgement from `peer` to the core. Return False for any other frame."""

    def turn(self) -> bool:
        """Do the core's pending work and return True, or change nothing and return False if it needs the slow path."""


class Parts(Protocol):
    """The attributes of `Driver` that this module uses."""

    core: RawNode
    writer: WalWriter
    transport: Transport


def compiled_round(driver: Parts, outbound: Outbound, acknowledging: Acknowledging) -> Round | None:
    """Return the compiled fast path for `driver` and its parts, or None if it is disabled or unavailable."""
    watch = getattr(driver.core, "handed_out", None)
    if type(driver.core) is not RawNode and watch is None:
        return None  # The fast path would bypass a subclass's own `ready`.
    if not compiled.load("smtpraft.cluster.replication._fastready", fast_path=True):
        return None
    from smtpraft.cluster.replication import _fastready

    if isinstance(driver.writer, CompiledWalWriter) and isinstance(driver.transport, Transport):
        return _fastready.Round(driver, outbound, acknowledging, driver.writer, driver.transport.links, watch)
    return _fastready.Round(driver, outbound, acknowledging, None, None, watch)
