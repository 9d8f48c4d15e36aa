"""A node's access to its environment: clocks, threads, randomness, disk and network.

The parts of a node get all of these through a `Runtime`. `REAL` uses the operating system. The simulator passes a
virtual runtime, so that each seed gives one history. Callbacks, timers and tasks use the running event loop, which the
simulator replaces too.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable
from concurrent.futures import Executor
from dataclasses import dataclass
from typing import Final

from smtpraft.cluster.base.clock import passed_s
from smtpraft.cluster.base.settings import NodeOptions
from smtpraft.cluster.base.timekeeping import machine_start
from smtpraft.cluster.network.transport import Receiver, Transport
from smtpraft.cluster.state.applier import Applier
from smtpraft.consensus import RawNode
from smtpraft.runtime.child import children_cpu_s
from smtpraft.runtime.threads import started_pool
from smtpraft.storage import Identity, MemberStatus, WalWriter, begin_writing
from smtpraft.storage.disk_space import Room, watch_room


@dataclass(frozen=True, slots=True)
class Runtime:
    """The functions through which a node uses its host. Each defaults to the real one."""

    now: Callable[[], float] = passed_s
    """Return the seconds since boot, including time spent suspended."""
    wall: Callable[[], float] = time.time
    """Return the seconds since the epoch by the machine's wall clock, which may jump."""
    cpu_s: Callable[[], float] = time.process_time
    """Return the processor time that this process has used."""
    children_cpu_s: Callable[[], float] = children_cpu_s
    """Return that of its workers and filters. It falls when one of them ends."""
    start_id: Callable[[], str] = machine_start
    """Return an id that is unique to this boot of the host."""
    random_bytes: Callable[[int], bytes] = secrets.token_bytes
    pool: Callable[[int, str], Executor] = started_pool
    """Start a thread pool with the given size and name, for blocking jobs."""
    watch_room: Callable[[str], Callable[[int], Room]] = watch_room
    """Return a function that measures a data directory's free space; see `storage.disk_space.watch_room`. Blocks."""
    begin_writing: Callable[..., WalWriter] = begin_writing
    """Start the WAL writer, which runs outside the event loop."""
    applier: Callable[..., Applier] = Applier
    """Create the `Applier`, which runs the state machine outside the event loop."""
    transport: Callable[..., Transport] = Transport
    """Create the transport to the other nodes."""
    core: Callable[..., RawNode] = RawNode
    """Create the consensus core."""

    def connections(
        self,
        options: NodeOptions,
        identity: Identity,
        receiver: Receiver,
        on_failure: Callable[[BaseException], None],
    ) -> Transport:
        """Create the transport for a node with these options and this data directory."""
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
            takes_part=identity.facts.standing is not MemberStatus.FRESH,
            on_failure=on_failure,
        )


REAL: Final = Runtime()
"""The real host."""
