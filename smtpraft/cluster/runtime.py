"""What a node gets from the machine that it runs on: clocks, threads, randomness, the ways to its disk and network.

The parts of a node take none of these by themselves. `REAL` is the machine that this process runs on; the simulator
hands in a virtual one, so that one seed gives one history. Callbacks, timers and tasks are the event loop's: a node
uses the running one, and the simulator brings that too.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable
from concurrent.futures import Executor
from dataclasses import dataclass
from typing import Final

from smtpraft.cluster.applier import Applier
from smtpraft.cluster.clock import passed_s
from smtpraft.cluster.network.transport import Receiver, Transport
from smtpraft.cluster.settings import NodeOptions
from smtpraft.cluster.threads import started_pool
from smtpraft.cluster.timekeeping import machine_start
from smtpraft.consensus import RawNode
from smtpraft.storage import Identity, Standing, WalWriter, begin_writing
from smtpraft.storage.room import Room, watch_room


@dataclass(frozen=True, slots=True)
class Runtime:
    """One machine, as a node sees it."""

    now: Callable[[], float] = passed_s
    """Return the seconds since the machine started, those included in which it was suspended."""
    wall: Callable[[], float] = time.time
    """Return the seconds since the epoch by the machine's wall clock, which may jump."""
    start_id: Callable[[], str] = machine_start
    """Return what names this start of the machine."""
    random_bytes: Callable[[int], bytes] = secrets.token_bytes
    pool: Callable[[int, str], Executor] = started_pool
    """Start so many threads of this name for jobs that block."""
    watch_room: Callable[[str], Callable[[int], Room]] = watch_room
    """Return what looks how much room a data directory has, given its reserve in bytes. Blocks."""
    begin_writing: Callable[..., WalWriter] = begin_writing
    """Start what writes the log, beside the loop."""
    applier: Callable[..., Applier] = Applier
    """Make what runs the state machine, beside the loop."""
    transport: Callable[..., Transport] = Transport
    """Make the connections to the other nodes."""
    core: Callable[..., RawNode] = RawNode
    """Make the consensus core."""

    def connections(
        self,
        options: NodeOptions,
        identity: Identity,
        receiver: Receiver,
        on_failure: Callable[[BaseException], None],
    ) -> Transport:
        """Return the connections to the other nodes for one with these options, and the directory of `identity`."""
        return self.transport(
            node_id=options.node_id,
            cluster_id=options.cluster_id,
            secret=options.secret,
            requires_tls=options.requires_tls,
            listen=options.listen,
            advertise=options.advertise,
            receiver=receiver,
            incarnation=int.from_bytes(self.random_bytes(8)) >> 1,
            directory=identity.facts.incarnation,
            takes_part=identity.facts.standing is not Standing.FRESH,
            on_failure=on_failure,
        )


REAL: Final = Runtime()
"""The machine that this process runs on."""
