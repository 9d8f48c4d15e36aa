"""Disk health: whether this node's disk has enough space, and is fast enough, to lead and to accept mail.

    nearly full mail is accepted, and the node frees the space that it can do without (`relief`, `compaction`)
    full        too little space is left: no new mail; votes, reads and deliveries continue while they can
    read-only   like full, and the node cannot vote either
    slow        a write hangs, or the last few were all slow; probed until several in a row are fast

A leader with a bad disk still sends heartbeats, so Raft alone would keep it in office while it holds up the cluster.
Such a leader therefore transfers leadership to a follower with a healthy disk, within two election timeouts if that
follower keeps up, and does not campaign until its disk recovers. If no other node becomes leader it campaigns anyway,
unless its disk hangs: a slow leader is better than none. It waits only briefly if its disk is already fast again,
because one stall of shared storage marks the disks of all nodes as slow.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from concurrent.futures import Executor, Future
from enum import Enum
from typing import Final

from smtpraft.cluster.base.settings import NodeOptions
from smtpraft.cluster.network.heartbeats import NO_ROOM_BIT, Heartbeats
from smtpraft.cluster.state.applier import Applier
from smtpraft.cluster.state.runtime import REAL, Runtime
from smtpraft.consensus import RawNode, Role
from smtpraft.storage import WalWriter
from smtpraft.storage.disk_space import READ_ONLY, Room, Watermarks
from smtpraft.types import NodeId

log = logging.getLogger("smtpraft.cluster.disk_health")

LOOK_EVERY_S: Final = 0.5
HANG_TIMEOUTS: Final = 1.5  # election timeouts until a write counts as hanging; leaves 0.5 of 2 for the transfer
PROOF_TIMEOUTS: Final = 3  # until a write has hung for so long, a follower's report may predate a pause of all disks
SLOW_WRITES: Final = 3  # consecutive writes that each take over half an election timeout; one alone may be chance
QUICK_WRITES: Final = 6
SPARES_ROOM: Final = 4  # the most segments that the log allocates as spares once there is space again
QUICK_FOR_S: Final = 1.5
REPORTED_S: Final = 2.0  # older writes are left out of the lag reported to the leader
PATIENCE_TIMEOUTS: Final = 15  # election timeouts without a leader before a slow or full node campaigns anyway
RECOVERING_PATIENCE_TIMEOUTS: Final = 2  # the same if the disk is fast again; by then healthy nodes have campaigned


class DiskState(Enum):
    """The health of a disk."""

    OK = "ok"
    SLOW = "slow"
    FULL = "full"
    READ_ONLY = "read-only"


class DiskHealth:
    """Monitors one node's disk. Event loop thread only; checks of free space, which may hang, run on `files`."""

    def __init__(
        self,
        options: NodeOptions,
        writer: WalWriter,
        applier: Applier,
        core: RawNode,
        heartbeats: Heartbeats,
        files: Executor,
        connected: Callable[[NodeId], bool],
        runtime: Runtime = REAL,
    ) -> None:
        self._options = options
        self._writer = writer
        self._applier = applier
        self._core = core
        self._heartbeats = heartbeats
        self._files = files
        self._connected = connected
        self._timeout_s = options.election_timeout_ms / 1000
        self._look_at_room = runtime.watch_room(options.data_dir)
        self._room: Room | None = None
        self._look: Future[Room] | None = None
        self._look_at = 0.0
        self._short = ""
        self.nearly_full = False
        """True if space is low enough to drop all unneeded log entries. Set long before mail is refused."""
        self._nearly_full_bytes = Watermarks(options.disk_reserve_bytes, options.segment_bytes).nearly_full_bytes
        self._slow_since = 0.0
        self._led_at = runtime.now()
        self._hand_over_at = 0.0
        self._proof_index = 0  # the log's end when the running write became slow; a successor must have stored it
        self._probing = False

    # ---- properties -------------------------------------------------------------------------------------------------

    @property
    def state(self) -> DiskState:
        """The disk's state. If it has several problems, the worst one."""
        if self._short:
            read_only = self._writer.read_only or (self._room is not None and self._room.read_only)
            return DiskState.READ_ONLY if read_only else DiskState.FULL
        return DiskState.SLOW if self._slow_since else DiskState.OK

    @property
    def short_of_room(self) -> bool:
        """True if there is too little room for new mail."""
        return bool(self._short)

    @property
    def surplus_bytes(self) -> int | None:
        """How far the disk was from being nearly full at the last look. It may be negative; None before a look."""
        return None if self._room is None else self._room.free_bytes - self._nearly_full_bytes

    @property
    def is_looking(self) -> bool:
        """True if `judge` has yet to take the result of a look at the free space."""
        return self._look is not None

    @property
    def _recovering(self) -> bool:
        """True if the disk is fast again, but has not yet been so for `QUICK_FOR_S`."""
        return self.state is DiskState.SLOW and self._is_quick(self._writer.write_age_s())

    def report(self) -> int:
        """Return the disk field of a heartbeat response: write latency in ms, with `NO_ROOM_BIT` if space is short.

        The latency is the worst recent one. Otherwise nodes that share a disk or a load would pass leadership around.
        """
        lag_s = max(self._writer.write_age_s(), self._writer.pace.worst_s(REPORTED_S))
        if self._slow_since:
            lag_s = max(lag_s, HANG_TIMEOUTS * self._timeout_s)  # so that the leader does not transfer to this node
        return round(lag_s * 1000) | (NO_ROOM_BIT if self._short else 0)

    # ---- checks -----------------------------------------------------------------------------------------------------

    def judge(self, now: float, *, stand_aside: bool = False, is_stalled: bool = False) -> None:
        """Check the disk, and bar campaigns or transfer leadership if needed. Call several times per election timeout.

        `stand_aside` bars this node from campaigning even with a healthy disk. `is_stalled` counts like a slow disk.
        """
        self._judge_room(now)
        hangs = self._judge_pace(now)
        core = self._core
        # `leader_id` alone proves nothing: a follower that does not campaign never forgets a silent leader.
        if core.role is Role.LEADER or (core.leader_id and now - self._heartbeats.leader_contact_at < self._timeout_s):
            self._led_at = now
        unfit = self.state is not DiskState.OK
        patience = RECOVERING_PATIENCE_TIMEOUTS if unfit and self._recovering else PATIENCE_TIMEOUTS
        waited_in_vain = now - self._led_at > patience * self._timeout_s
        core.barred = hangs or stand_aside or ((unfit or is_stalled) and not waited_in_vain)
        if unfit and core.role is Role.LEADER and now >= self._hand_over_at:
            self._hand_over(now)

    def _judge_room(self, now: float) -> None:
        if self._look is not None and self._look.done():
            if self._look.exception() is None:
                self._room = self._look.result()
            self._look = None
        if self._look is None and now >= self._look_at:
            self._look_at = now + LOOK_EVERY_S
            self._look = self._files.submit(self._look_at_room, self._options.disk_reserve_bytes)
        reserve_bytes = self._options.disk_reserve_bytes
        if self._short:
            reserve_bytes += reserve_bytes // 4  # hysteresis, or a node at the limit would flap with every message
        short = self._room.short_of(reserve_bytes) if self._room is not None else ""
        if self._writer.read_only:
            short = READ_ONLY  # statvfs does not report this on every file system
        elif self._writer.waiting_for_room:
            short = short or "the log has no room for another segment"
        elif self._applier.waiting_for_room:
            short = short or "the state machine has no room"
        if self._room is not None:
            enough = (SPARES_ROOM - 1) * self._options.segment_bytes if self.nearly_full else 0
            self.nearly_full = bool(short) or self._room.free_bytes - self._nearly_full_bytes < enough
        if bool(short) != bool(self._short) or (short == READ_ONLY) != (self._short == READ_ONLY):
            if short:
                log.warning("disk short of room, no new mail is taken reason=%r directory=%s", short, self._directory)
            else:
                log.warning("disk has room again directory=%s", self._directory)
        self._short = short

    @property
    def _directory(self) -> str:
        return self._options.data_dir

    def _judge_pace(self, now: float) -> bool:
        """Update the disk's slow state from recent writes; return True if a write hangs."""
        pace, limit_s = self._writer.pace, self._timeout_s / 2
        # A write that waits for disk space does not count as slow.
        age_s = 0.0 if self._writer.waiting_for_room else self._writer.write_age_s()
        hangs = self._hangs(age_s)
        needs_proof = limit_s < age_s < PROOF_TIMEOUTS * self._timeout_s
        self._proof_index = (self._proof_index or self._core.log.last_index) if needs_proof else 0
        if hangs or pace.last_at_least(SLOW_WRITES, limit_s):
            if not self._slow_since:
                log.warning("disk is slow writing_for_ms=%d usual_write_ms=%d", age_s * 1000, pace.median_s * 1000)
            self._slow_since = now
            self._probe()
        elif self._slow_since:
            if not self._is_quick(age_s):
                self._slow_since = now
                self._probe()
            elif now - self._slow_since > QUICK_FOR_S:
                self._slow_since = 0.0
                log.warning("disk keeps up again usual_write_ms=%d", pace.median_s * 1000)
        return hangs

    def _hangs(self, age_s: float) -> bool:
        return age_s > HANG_TIMEOUTS * self._timeout_s

    def _is_quick(self, age_s: float) -> bool:
        limit_s = self._timeout_s / 2
        return age_s < limit_s and self._writer.pace.last_below(QUICK_WRITES, limit_s)

    def _probe(self) -> None:
        """Submit an empty synced write, to measure a disk that would otherwise be idle and look fast."""
        if self._probing or self._writer.write_age_s():
            return
        self._probing = True
        self._writer.submit([], 0, 0, None, True, self._probed)

    def _probed(self) -> None:
        self._probing = False

    def _hand_over(self, now: float) -> None:
        """Transfer leadership to the most up-to-date voter with a healthy disk.

        If our disk is only slow, the target must be clearly faster: its worst latency under half of our best. A leader
        accepts no proposals during a transfer, and the new one would face the same load. While a write has hung for
        less than `PROOF_TIMEOUTS`, the target must also have reached `_proof_index`.
        """
        if self._recovering:
            return  # An idle follower reports 0 ms, and would look better than any disk.
        beats, core = self._heartbeats, self._core
        age_s = self._writer.write_age_s()
        own_ms = max(age_s, self._writer.pace.least_s(SLOW_WRITES)) * 1000
        limit_ms = own_ms / 2 if self.state is DiskState.SLOW else self._timeout_s * 1000 * HANG_TIMEOUTS
        progress = core.status().progress
        healthy = [
            node
            for node, row in progress.items()
            if not row.is_learner
            and (row.match_index >= self._proof_index or not self._hangs(age_s))
            and beats.disk_lag_ms.get(node, limit_ms) < limit_ms
            and node not in beats.short_of_room
            and node not in beats.stalled
            and self._connected(node)
        ]
        if healthy:
            self._hand_over_at = now + self._timeout_s
            to = max(healthy, key=lambda node: progress[node].match_index)
            log.warning("disk is not fit to lead state=%s, handing over to=%s", self.state.value, to)
            core.transfer_leader(to)
