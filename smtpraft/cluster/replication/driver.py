"""The driver, which feeds the consensus core and routes its output to disk, network and state machine.

The driver runs on one event loop, in *turns*. Whatever arrived in one pass of the loop (frames, proposals, finished
writes, a tick) becomes one proposal batch, one disk write and one frame per peer. Writing the WAL, applying entries and
reading from disk run on other threads, and a turn never waits for them.

Times come from `Runtime.now`, read at the moment of use. The loop's own clock can stand still while callbacks run, so a
process that was stopped between two of them, or suspended, would believe that its lease is still valid.

Any error here means a broken disk or a broken invariant: `failed` is set, and the driver stops.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from random import Random
from typing import Final

from smtpraft import fastlog
from smtpraft.cluster.base.clock import newest_stamp
from smtpraft.cluster.base.level import known_with, mark
from smtpraft.cluster.base.machine import StateMachine
from smtpraft.cluster.base.settings import NodeOptions
from smtpraft.cluster.base.timekeeping import Timekeeper
from smtpraft.cluster.commands.commit_replies import CommitReplies
from smtpraft.cluster.commands.forwarding import Proposing
from smtpraft.cluster.commands.proposals import Proposals
from smtpraft.cluster.membership.admission import first_members
from smtpraft.cluster.membership.membership import OwnMembership
from smtpraft.cluster.network.acknowledging import Acknowledging
from smtpraft.cluster.network.heartbeats import Heartbeats
from smtpraft.cluster.network.outbound import Outbound
from smtpraft.cluster.network.rpc import Handler
from smtpraft.cluster.replication.appends import Appends
from smtpraft.cluster.replication.inbound import Inbound
from smtpraft.cluster.replication.quorum_contact import Contact
from smtpraft.cluster.replication.reads import Reads
from smtpraft.cluster.replication.rounds import Round, compiled_round
from smtpraft.cluster.snapshot.files import SnapshotFiles
from smtpraft.cluster.snapshot.snapshots import Snapshots
from smtpraft.cluster.state.applier import ApplyResult, Batch
from smtpraft.cluster.state.log_loss import note_loss, open_machine, where_to_begin
from smtpraft.cluster.state.runtime import REAL, Runtime
from smtpraft.cluster.upkeep.disk_health import DiskHealth
from smtpraft.cluster.upkeep.housekeeping import Housekeeping
from smtpraft.consensus import InvalidMessage, LocalMessage, MessageType, PeerNotFound, ProposalDropped, Role
from smtpraft.consensus.messages import APPEND_THREAD, APPLY_THREAD, Message
from smtpraft.errors import Removed, Stopped
from smtpraft.storage import HardState, Identity, Wal
from smtpraft.types import NO_NODE, NodeId

log = logging.getLogger("smtpraft.cluster.driver")

HEARTBEAT, HEARTBEAT_RESP, SNAP = MessageType.HEARTBEAT, MessageType.HEARTBEAT_RESP, MessageType.SNAP
JUDGE_S: Final = 0.02  # interval of disk health checks: several per election timeout
SWEEP_S: Final = 0.1  # interval of checks on deadlines, leases and housekeeping
READ_THREADS: Final = 2


class Driver:
    """Connects and runs the parts of one node, from its recovered state, between `start` and `close`."""

    def __init__(
        self,
        options: NodeOptions,
        machine: StateMachine,
        entries: fastlog.Log,
        wal: Wal,
        stored: HardState,
        identity: Identity,
        carry_out: Handler,
        failed: asyncio.Future[BaseException],
        snapshot_files: SnapshotFiles,
        runtime: Runtime = REAL,
    ) -> None:
        """Open the state machine and construct the parts.

        Raises:
            Fatal: the state machine and the log do not belong together.
            ValueError: this release cannot read the machine's notes.
        """
        self.options = options
        self.id = options.node_id
        self.now = runtime.now
        self.failed = failed
        self.entries = entries
        self.wal = wal
        self.elections_started, self.leader_changes, self.loop_lag_s = 0, 0, 0.0
        self.proposals = Proposals(
            self.id,
            max_pending_bytes=options.max_pending_bytes,
            known=mark(known_with(machine)),
            random_bytes=runtime.random_bytes,
            clock=runtime.now,
        )
        self._commit_replies = CommitReplies(self.id, self.proposals)
        self.reads = Reads(runtime.random_bytes(8), options.contact_window_s)
        self._loop = asyncio.get_running_loop()
        self._running = self._turning = self._turn_wanted = False
        self.clock = Timekeeper(
            options.data_dir, newest_stamp(entries), wall=runtime.wall, passed=runtime.now, boot=runtime.start_id()
        )
        self.proposals.lane.want_turn = self.want_turn
        self._turned: asyncio.Future[None] | None = None
        self._round: Round | None = None
        self._applying: deque[Message] = deque()
        self._role, self._leader, self._term = Role.FOLLOWER, NO_NODE, 0
        self._tick_handle: asyncio.TimerHandle | None = None
        self._next_tick = self._next_judgement = self._next_sweep = 0.0
        self.leader_since = self.stand_aside_until = 0.0

        self.reader = runtime.pool(READ_THREADS, "smtpraft-read")
        self.writer = runtime.begin_writing(wal, self._loop, on_failure=self.fail)
        self.applier = runtime.applier(
            machine,
            self.id,
            deliver=self._loop.call_soon_threadsafe,
            on_result=self._applied,
            on_failure=self.fail,
            read_entries=self.read_entries_blocking,
        )
        self._had_company = identity.facts.company
        alone = not (options.has_company or self._had_company)
        sessions = open_machine(self.applier, entries, alone=alone)
        hard_state = where_to_begin(entries, wal, stored, self.applier, alone=alone)
        self._commit_replies.begin_at(self.applier.applied_index)
        conf_state, members = first_members(options, identity.facts, self.applier.members)
        self.heartbeats = Heartbeats(
            self.id,
            conf_state,
            lease_s=options.lease_ms / 1000,
            grant_window_s=options.contact_window_s,
            digest_at=machine.digest_at,
        )
        self.heartbeats.sessions = sessions
        self.snapshots = Snapshots(
            snapshot_files, machine, self.applier, entries, wal, self.writer, options, self, runtime
        )
        self.core = runtime.core(
            options.core_config,
            entries,
            conf_state,
            hard_state,
            self.applier.applied_index,
            Random(runtime.random_bytes(8)),
            self.snapshots.provide,
            abstains_through=wal.abstain_term,
        )
        core, beats = self.core, self.heartbeats
        self.contact = Contact(options, core, beats, self.proposals, clock=self.now)
        self.core.lease_held = self.contact.read_lease_held
        self.disk = DiskHealth(options, self.writer, self.applier, core, beats, self.reader, self._connected, runtime)
        self._appends = Appends(self.core, entries)
        self._housekeeping = Housekeeping(
            *(options, core, entries, wal, machine, self.applier, self.snapshots, self.disk, self.reader),
            damaged=self.damaged,
            on_failure=self._failed_elsewhere,
            clock=self.now,
        )
        self.transport = runtime.connections(options, identity, self, self.fail)
        self._acknowledging = Acknowledging(self.transport, self.writer, self._waits_for_disk, self.fail)
        self.membership = OwnMembership(
            options,
            identity,
            members,
            self.applier.members,
            core=core,
            entries=entries,
            heartbeats=beats,
            transport=self.transport,
            carry_out=carry_out,
            on_joined=self.proposals.open_wanted,
            on_failure=self.fail,
            clock=self.now,
        )
        self._outbound = Outbound(
            self.transport,
            entries,
            read_entries=self.read_entries_blocking,
            reader=self.reader,
            is_current=lambda term: self.core.term == term and self.core.role is Role.LEADER,
            may_wait=self.core.commit_may_wait,
            unreachable=self._unreachable,
            on_failure=self.fail,
        )
        self._proposing = Proposing(
            core, self.proposals, beats, self._outbound, self._connected, options.contact_window_s, clock=self.now
        )
        self._inbound = Inbound(
            *(core, self.membership, beats, self.snapshots, self._proposing, self._outbound),
            step=self.step,
            clock=self.now,
        )

    async def start(self) -> None:
        """Start the transport and the tick timer, and ask for a session."""
        self._round = self._inbound.round = compiled_round(self, self._outbound, self._acknowledging)
        self.snapshots.start(self.core, self.transport)
        if (
            self._had_company
            or self.membership.roster.has_others
            or self.options.join
            or self.options.secret is not None
        ):
            await self.transport.start()
        self._running = True
        self._next_tick = self.now() + self.options.tick_ms / 1000
        self._tick_handle = self._loop.call_later(self.options.tick_ms / 1000, self._tick)
        self.guard(self.membership.start)

    async def close(self) -> None:
        """Stop the node and fail all waiting callers. Writes and applies in progress are finished first."""
        self._running = False
        if self._tick_handle is not None:
            self._tick_handle.cancel()
        self._nobody_waits()
        self._tell_turned()
        self.clock.follow()
        self._outbound.close()
        self._acknowledging.close()
        await self.snapshots.close()
        self.membership.close()
        await self.transport.close()
        await asyncio.to_thread(self.applier.close)
        await asyncio.to_thread(self.writer.close)
        self.reader.shutdown(wait=True, cancel_futures=True)

    @property
    def leads(self) -> bool:
        """True if the driver has processed this node's election as leader, and it still leads."""
        return self._role is Role.LEADER

    @property
    def running(self) -> bool:
        """True if the driver has started, and has neither stopped nor failed."""
        return self._running and not self.failed.done()

    def next_turn(self) -> asyncio.Future[None]:
        """Return a future that completes after the next turn. While `running`, that is at most one tick away."""
        if self._turned is None:
            self._turned = self._loop.create_future()
        return self._turned

    def _tell_turned(self) -> None:
        if self._turned is not None:
            self._turned.set_result(None)
            self._turned = None

    # ---- properties -------------------------------------------------------------------------------------------------

    @property
    def durable_index(self) -> int:
        """The last index whose entry is on this node's disk."""
        return self._appends.durable_index

    def read_entries_blocking(self, first: int, last: int) -> bytes:
        """Read the encoded entries `first` to `last` from disk. Blocks, so never call this on the event loop.

        Unless the entries are committed, the caller must check their terms against the log, back on the event loop.
        """
        return self.wal.read(first, last, None)

    # ---- transport callbacks (Receiver) -----------------------------------------------------------------------------

    def frames_received(self, peer: NodeId, frames: list[tuple[int, bytes, bytes]]) -> None:
        """Process all frames of one socket read from `peer`.

        Raises:
            CorruptFrame, CorruptEntry: the data is invalid; the transport closes the connection.
        """
        if not self._running:
            return
        last_index = self.entries.last_index
        try:
            self._inbound.receive(peer, frames)
        except (fastlog.CorruptFrame, fastlog.CorruptEntry):
            raise
        except Exception as error:
            self.fail(error)
        if self.core.synced_index > self.core.commit_index:
            self.writer.be_quiet(False)
        if self.entries.last_index == last_index or self._waits_for_disk():
            self.writer.catch_up()  # otherwise the new entries go first, and the next tick collects finished writes
        if self._proposing.has_forwarded and not self._proposing.gathers():
            self.want_turn()
        else:
            self._do_now()

    def peer_connected(self, peer: NodeId) -> None:
        """Handle a new connection to `peer`. If it is the leader, resend the pending proposals."""
        log.info("connected peer=%s", peer)
        if self._running and peer == self.core.leader_id:
            self.guard(self.proposals.retry_all)

    def peer_lost(self, peer: NodeId, reset: bool) -> None:
        """Handle the loss of the connection to `peer`."""
        log.info("lost peer=%s reset=%s", peer, reset)
        self.membership.lost(peer)
        if self._running:
            self.guard(lambda: self.core.report_unreachable(peer))

    def peer_gone(self, peer: NodeId) -> None:
        """Handle the exit of the process of `peer`."""
        if self._running:
            self.guard(lambda: self.contact.gone(peer))

    # ---- one turn ---------------------------------------------------------------------------------------------------

    def guard(self, act: Callable[[], object]) -> None:
        """Call `act`, process the core's output, and schedule a turn. An exception stops the node."""
        self._take_in(act)
        self.want_turn()

    def _take_in(self, act: Callable[[], object]) -> None:
        """Like `guard`, but without scheduling a turn: most responses do not need one."""
        try:
            act()
        except Exception as error:
            self.fail(error)
        self._do_now()

    def _do_now(self) -> None:
        """Process the core's output now, to save latency. New proposals still wait for the next turn, to be batched."""
        if self._turn_wanted or self._turning or not self.core.has_ready() or not self.running:
            return
        if self._proposing.has_gathered():
            self.want_turn()  # the next append carries the new commit index too
            return
        self._turning = True
        try:
            self._do_ready()
        except Exception as error:
            self.fail(error)
        finally:
            self._turning = False

    def want_turn(self) -> None:
        if not self._turn_wanted and not self._turning and self._running:
            self._turn_wanted = True
            self._loop.call_soon(self._turn)

    def _turn(self) -> None:
        self._turn_wanted = False
        if not self._running or self.failed.done():
            return
        self._turning = True
        try:
            self.core.stamp = self.clock.now_ms()
            self._proposing.turn(self.leader_since)
            if self.reads.has_some:
                self.reads.ask_core(self.core, self.now())
            self._do_ready()
        except Exception as error:
            self.fail(error)
        finally:
            self._turning = False
            self._tell_turned()
            if self._proposing.has_more:
                self.want_turn()

    def _do_ready(self) -> None:
        """Process all of the core's output: store entries, reply to local callers, apply and send."""
        while self.core.has_ready():
            if self._round is not None and self._round.turn():
                continue
            output = self.core.ready()
            if output.soft_state is not None or self.core.term != self._term:
                self._role_changed()
                self._proposing.turn(self.leader_since)
            for state in output.read_states:
                self.reads.confirmed(state, self.applier.applied_index)
            if self.reads.waiting:
                self.writer.be_quiet(False)
                self.writer.catch_up()
                self.applier.hurry()
            for message in output.messages:  # start the disk write first
                if message.to == APPEND_THREAD:
                    self._store(message, output.must_sync)
                    if not message.entries:
                        self._answer()  # reply to local clients before telling the peers
            for message in output.messages:
                if message.to == APPLY_THREAD:
                    self._apply(message)
                elif message.to != APPEND_THREAD:
                    self._send(message)
            self._answer()
        self.entries.evict(self.options.log_cache_bytes, self._appends.durable_index + 1)

    def _answer(self) -> None:
        """Reply to the local callers that only wait for a commit."""
        self._commit_replies.look(self.entries, self.core.commit_index)

    def _waits_for_disk(self) -> bool:
        """True if a local caller waits for this node's log to be synced, to get an entry applied or committed."""
        return self.reads.waiting or self.proposals.waiting or self.core.synced_index > self.core.commit_index

    def _store(self, message: Message, must_sync: bool) -> None:
        """Submit a STORAGE_APPEND to the WAL thread. Its responses are sent once it and all earlier are durable."""
        if message.snapshot is not None:
            self.snapshots.install(message.snapshot)
            self._commit_replies.unseen(message.snapshot.index)
        write = self._appends.take(message, must_sync)
        if write is None:
            self._stored(message)
        else:
            ack = self._acknowledging.frame(message.responses, write.last_index)
            self._appends.submit(write, self.writer.submit, lambda: self._write_done(message, bool(ack)), ack)

    def _write_done(self, message: Message, in_passing: bool) -> None:
        self._appends.written()
        if in_passing and self._acknowledging.done:
            message.responses = message.responses[1:]  # the writer thread already sent the first response
        if self._running and not self.failed.done():
            self._take_in(lambda: self._stored(message))

    def _stored(self, message: Message) -> None:
        for response in self._appends.finished(message):
            if response.to == self.id:
                self.core.step(response)
            else:
                self._send(response)

    def _apply(self, message: Message) -> None:
        """Hand committed entries that are on this node's disk to the apply thread."""
        first, last = message.entries.first, message.entries.last
        self._answer()
        try:
            spans = self.entries.spans(first, last)
        except fastlog.NotCached:
            spans = None
        self._applying.append(message)
        urgent = spans is None or self._commit_replies.urgent(first) or self.reads.waiting or self.proposals.waiting
        self.applier.submit(Batch(first, last, self.entries.size_bytes(first, last), spans), urgent)

    def _applied(self, result: ApplyResult) -> None:
        """Handle a result from the apply thread, and wake the callers that wait for it."""
        if self._running:
            self._take_in(lambda: self._take_result(result))

    def _take_result(self, result: ApplyResult) -> None:
        self.clock.heard(result.stamp)
        self.heartbeats.digest = result.digest
        if result.overtaken is not None:
            self.proposals.overtaken(*result.overtaken)
        # The order matters: the results of the old session, then its end, then the new session. If a late duplicate
        # OPEN started the new session, commands that the old one applied must not be resent in it.
        for session, seq, answer in result.mine:
            self.proposals.resolved(session, seq, answer)
        for session, seq in result.cancelled:
            self.proposals.cancelled(session, seq)
        if result.nodes_changed:
            self.heartbeats.sessions = result.open_sessions
            self.proposals.sessions_changed(result.open_sessions)
        if result.opened is not None:
            self.proposals.session_opened(*result.opened)
            self.clock.joined()
        for changed in result.changes:
            self.membership.change(changed)
        self._commit_replies.applied(result.last)
        self.reads.applied(result.last)
        for _ in range(result.batches):
            for response in self._applying.popleft().responses:
                self.core.step(response)
        self._housekeeping.compact(self._retain_index())

    # ---- in and out -------------------------------------------------------------------------------------------------

    def step(self, message: Message) -> None:
        """Pass a message from a peer to the core. Log and drop it if the core rejects it."""
        try:
            self.core.step(message)
        except ProposalDropped:
            pass
        except (PeerNotFound, LocalMessage, InvalidMessage) as error:
            self._refused(message, error)

    def _refused(self, message: Message, error: Exception) -> None:
        log.warning("refused message=%s peer=%s reason=%s", message.type.name, message.sender, error)

    def _send(self, message: Message) -> None:
        kind = message.type
        if kind is HEARTBEAT:
            now = self.now()
            frame = self.heartbeats.encode(message, now, self._retain_index(), self.contact.up_to_date)
            self.heartbeats.unsent += not self.transport.send_control(message.to, frame)
        elif kind is HEARTBEAT_RESP:
            disk, applied_index = self.disk.report(), self.applier.applied_index
            frame = self.heartbeats.encode_response(message, self.now(), applied_index, disk)
            self.transport.send_control(message.to, frame)
        elif kind is SNAP:
            self.snapshots.send(message)
        else:
            self._outbound.send(message)

    def _connected(self, peer: NodeId) -> bool:
        return self.transport.connected(peer)

    def _unreachable(self, peer: NodeId) -> None:
        self._loop.call_soon(self.guard, lambda: self.core.report_unreachable(peer))

    # ---- time -------------------------------------------------------------------------------------------------------

    def _tick(self) -> None:
        if not self._running or self.failed.done():
            return
        self.writer.catch_up()
        now = self.now()
        self.loop_lag_s = max(0.0, now - self._next_tick)
        tick_s = self.options.tick_ms / 1000
        # Do not make up missed ticks after a pause: a burst of them would look like a silent leader.
        self._next_tick = max(self._next_tick + tick_s, now + tick_s / 2)
        self._tick_handle = self._loop.call_later(self._next_tick - now, self._tick)
        admission = self.membership.admission
        self._take_in(self.core.tick if admission.taking_part else admission.tick)
        if self._turned is not None or self.reads.has_work(now) or self._proposing.has_some:
            self.want_turn()
        self.applier.hurry_old(now)
        if now >= self._next_judgement:
            self._next_judgement = now + JUDGE_S
            self._take_in(lambda: self.disk.judge(now, stand_aside=now < self.stand_aside_until))
        if now >= self._next_sweep:
            self._next_sweep = now + SWEEP_S
            self.proposals.sweep(now)
            self.guard(lambda: self.contact.judge_leases(now))
            self.snapshots.sweep(now)
            self._housekeeping.compact(self._retain_index())
            self.guard(lambda: self._housekeeping.sweep(now, self.durable_index))
            self.guard(lambda: self.membership.sweep(now))
            if self.core.role is Role.LEADER:
                self.clock.steer()
            if self.clock.wants_saving(now):
                self.reader.submit(self.clock.save)

    def _role_changed(self) -> None:
        core = self.core
        now = self.now()
        if core.role is not self._role:
            log.info(
                "role=%s was=%s term=%d leader=%s", core.role.value, self._role.value, core.term, core.leader_id or "-"
            )
            self.elections_started += core.role is Role.CANDIDATE
            if core.role is Role.LEADER:
                self.clock.begin(lambda: len(core.conf_state.voters) // 2 + 1)
                core.stamp = self.clock.now_ms()
                self.contact.leader_started_index = self.entries.last_index
                self.leader_since = now
                self.heartbeats.lead(now)
            elif self._role is Role.LEADER:
                self.heartbeats.follow()
                self.clock.follow()
                self.proposals.forget_downs()
                self.snapshots.sender.stop()
            self._role = core.role
        if (core.leader_id, core.term) != (self._leader, self._term):  # the same leader in a new term is a change too
            if self._leader != NO_NODE:
                self.contact.lost(self._leader, self._term, now)
            self._leader, self._term = core.leader_id, core.term
            self.clock.leader_changed()
            self._acknowledging.follow(self._leader if self._leader != self.id else NO_NODE)
            if self._leader != NO_NODE:
                self.leader_changes += 1
                log.info("leader=%s term=%d", self._leader, core.term)
                self.heartbeats.leader_heard(self._leader, now)
                self.proposals.retry_all()
                self.reads.retry_all()

    # ---- failing ----------------------------------------------------------------------------------------------------

    def fail(self, error: BaseException) -> None:
        """Stop the node after a fatal error. Stopping loses no data; continuing might."""
        if not self.failed.done():
            if not isinstance(error, Removed):
                log.error("failed node=%s reason=%s: %s", self.id, type(error).__name__, error, exc_info=error)
            if self.membership.roster.has_others:
                note_loss(error, self.wal, self.core.term)
            self.failed.set_result(error)
            self.heartbeats.holder.give_up()
            self._nobody_waits()
            self._tell_turned()

    def damaged(self, error: BaseException) -> None:
        """Report log damage, from any thread. The node stops, to repair itself at restart, only if it has peers."""
        if self.membership.roster.has_others:
            self._failed_elsewhere(error)

    def _failed_elsewhere(self, error: BaseException) -> None:
        """Like `fail`, but callable from any thread."""
        self._loop.call_soon_threadsafe(self.fail, error)

    def _nobody_waits(self) -> None:
        self.proposals.close()
        self.reads.close(Stopped("the node is stopping"))

    def _retain_index(self) -> int:
        """Return the index up to which no reachable member needs the log. A follower gets it from the leader."""
        return self._housekeeping.retain_index(self.heartbeats, self.durable_index, self.leader_since)
