"""The door to the compiled ledger, which applies usual mail in runs: see `_fastapply.pyx`.

Its plain twin is `queue.py`: without a ledger all commands are applied there, with the same digest and the same tables.
So one cluster may have nodes with and without it.
"""

from __future__ import annotations

from smtpraft import lane
from smtpraft.types import NodeId

try:
    from smtpraft.spool._fastapply import Ledger, Run
except ModuleNotFoundError as error:
    if error.name != "smtpraft.spool._fastapply":
        raise
    COMPILED = False
else:
    COMPILED = True

__all__ = ["COMPILED", "Ledger", "Run", "open_ledger"]


def open_ledger(node: NodeId, *, gives_way: bool = True) -> Ledger | None:
    """Return a ledger for `node`; None if usual mail has no compiled lane here.

    `gives_way`: it pauses now and then, so that other threads get the interpreter's lock.
    """
    return Ledger(node, yields_gil=gives_way) if COMPILED and lane.ENABLED else None
