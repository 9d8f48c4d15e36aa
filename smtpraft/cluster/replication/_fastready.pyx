# cython: language_level=3, boundscheck=False, wraparound=False, cdivision=True, initializedcheck=False
# cython: autotestdict=False, auto_pickle=False
"""The driver's compiled fast path for the common Raft output: appends, acknowledgements, commits and heartbeats.

The pure-Python implementation is `Driver._do_ready` with `RawNode.ready`, `Appends` and `Outbound`. Both store, send
and apply the same things in the same order. `turn` inspects all pending work before it changes anything. If the fast
path does not cover all of it, `turn` returns False and the pure-Python implementation does the work.

With a real disk and the real transport (`direct`), entries go from the log to both without intermediate objects, and
one frame serves all peers. Otherwise, as in the simulator, the driver's own methods store and send.
"""

cimport cython
from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.stdint cimport uint8_t, uint64_t

cimport smtpraft._formats as fmt
from smtpraft.cluster.replication.appends cimport Appends
from smtpraft.cluster.replication.driver cimport Driver
from smtpraft.cluster.network.acknowledging cimport WriterAcks
from smtpraft.cluster.network.connection cimport Connection
from smtpraft.cluster.replication.reads cimport Reads
from smtpraft.consensus.follower cimport commit_synced
from smtpraft.consensus.messages cimport EntryRange, Message, new_message
from smtpraft.consensus.raft cimport Raft
from smtpraft.consensus.raftlog cimport RaftLog
from smtpraft.consensus.rawnode cimport RawNode

from smtpraft import fastlog
from smtpraft.cluster.replication.appends import PIECE_BYTES_MAX
from smtpraft.cluster.network import wire
from smtpraft.cluster.network.handshake import Channel
from smtpraft.consensus.messages import APPEND_THREAD, APPLY_THREAD, MessageType, Role
from smtpraft.storage.batch import HardState

__all__ = ["FastReady"]

cdef extern from "../../_fastlog.h" nogil:
    uint64_t load_u64(const uint8_t *)
    void store_u64(uint8_t *, uint64_t)

cdef extern from "<sys/uio.h>" nogil:
    struct iovec:
        void *iov_base
        size_t iov_len
    Py_ssize_t writev(int, const iovec *, int)

cdef enum:
    SPANS_MAX = 16  # limit on the buffers of one turn's entries; beyond it `Driver.send` sends them

cdef object APP = MessageType.APP
cdef object APP_RESP = MessageType.APP_RESP
cdef object HEARTBEAT = MessageType.HEARTBEAT
cdef object HEARTBEAT_RESP = MessageType.HEARTBEAT_RESP
cdef object STORAGE_APPLY = MessageType.STORAGE_APPLY
cdef object STORAGE_APPLY_RESP = MessageType.STORAGE_APPLY_RESP
cdef object BULK = Channel.BULK
cdef object encode_frame = fastlog.encode_frame
cdef object new_tuple = tuple.__new__
cdef int FRAME_APP = wire.FRAME_APP
cdef int FRAME_APP_RESP = wire.FRAME_APP_RESP
cdef uint64_t write_bytes_max = PIECE_BYTES_MAX


@cython.final
cdef class _Write:
    """A pending write of entries. The writer calls it once these and all earlier entries are on disk."""

    cdef FastReady owner
    cdef uint64_t last, last_term, term
    cdef list answers
    cdef bint acknowledges

    def __call__(self):
        self.owner.written(self)


@cython.final
cdef class FastReady:
    """The fast path of one node's driver. Event loop thread only."""

    cdef RawNode core
    cdef Raft raft
    cdef RaftLog raftlog
    cdef Driver driver
    cdef Reads reads
    cdef Appends appends
    cdef WriterAcks writer_acks
    cdef object watch, log, writer, submit
    cdef dict links, waiting, commit_said, held, awaited, holders
    cdef bint direct
    cdef uint64_t answered_index
    cdef readonly uint64_t fast_turns
    """The number of turns that took the fast path."""
    cdef readonly uint64_t slow_turns
    """The number of turns that fell back to the pure-Python implementation."""

    def __init__(self, Driver driver, writer, dict links, watch):
        """`writer` is the compiled WAL writer and `links` are the real transport's links, or both are None.

        `watch`, if not None, is called with the core's outgoing messages in each turn.
        """
        self.watch = watch
        self.driver = driver
        self.core = driver.core
        self.raft = self.core.raft
        self.raftlog = self.raft.raftlog
        self.log = driver.entries
        self.reads = driver.reads
        self.appends = driver.appends
        self.writer = writer
        self.writer_acks = driver.writer_acks
        self.direct = writer is not None
        if self.direct:
            self.submit = writer.pump.submit
            self.links = links
            self.waiting = driver.outbound.waiting
            self.commit_said = driver.outbound.commit_said
            self.held = driver.outbound.held
            self.awaited = driver.outbound.awaited
            self.holders = driver.outbound.holders

    # ------------------------------------------------------------------------------------------------------------- in

    def take(self, str peer, int kind, bytes head, bytes tail):
        """Pass an append or an acknowledgement from `peer` to the core. Return False for any other frame."""
        cdef const uint8_t *p = <const uint8_t *>PyBytes_AS_STRING(head)
        cdef Message message
        if kind == FRAME_APP:
            if PyBytes_GET_SIZE(head) != fmt.APP_HEAD_BYTES or 0 < PyBytes_GET_SIZE(tail) < fmt.ENTRY_HEADER_BYTES:
                return False
            if tail and load_u64(<const uint8_t *>PyBytes_AS_STRING(tail) + fmt.ENTRY_INDEX_AT) != load_u64(p + 16) + 1:
                return False
            message = new_message(APP, self.core.id, peer, load_u64(p))
            message.log_term = load_u64(p + 8)
            message.index = load_u64(p + 16)
            message.commit = load_u64(p + 24)
            message.block = tail
        elif kind == FRAME_APP_RESP:
            if PyBytes_GET_SIZE(head) != fmt.APP_RESP_HEAD_BYTES or p[40] or PyBytes_GET_SIZE(tail):
                return False
            message = new_message(APP_RESP, self.core.id, peer, load_u64(p))
            message.log_term = load_u64(p + 8)
            message.index = load_u64(p + 16)
            message.commit = load_u64(p + 24)
            message.reject_hint = load_u64(p + 32)
        else:
            return False
        self.driver.step(message)
        return True

    # ----------------------------------------------------------------------------------------------------------- turn

    cdef bint applies(self) except -1:
        """True if the fast path covers all of the core's pending work. Changes nothing."""
        cdef Raft raft = self.raft
        cdef RaftLog raftlog = self.raftlog
        cdef uint64_t first = raftlog.storing_index + 1
        cdef Message message
        if raft.read_states or raft.reads_to_confirm or raftlog.snapshot is not None or self.reads.waiting:
            return False
        if self.core.state_changed():
            return False
        for message in raft.messages:
            if message.type is not APP and message.type is not HEARTBEAT and message.type is not HEARTBEAT_RESP:
                return False
        for message in raft.after_append:
            if message.type is not APP_RESP or message.reject:
                return False
        if first > raftlog.last_index or not self.direct:
            return True
        # Leave out truncations, which affect the writes in flight, and large writes, which must be split.
        return self.appends.follows(first) and self.log.size_bytes(first, raftlog.last_index) <= write_bytes_max

    def turn(self):
        """Do the core's pending work and return True, or change nothing and return False if it needs the slow path."""
        cdef Raft raft = self.raft
        cdef RaftLog raftlog = self.raftlog
        cdef RawNode core = self.core
        cdef list messages, answers
        cdef EntryRange entries, committed
        cdef Message message
        cdef bint commit_advanced
        if not self.applies():
            self.slow_turns += 1
            return False
        self.fast_turns += 1
        messages, raft.messages = raft.messages, []
        answers, raft.after_append = raft.after_append, []
        if raft.unsent_appends:
            raft.unsent_appends.clear()
        if self.watch is not None:
            self.watch(messages)
        commit_advanced = core.take_commit()
        entries = raftlog.next_entries()
        committed = raftlog.next_committed(False)
        raftlog.storing_index = raftlog.last_index
        if entries.last and self.direct:
            spans = self.log.spans(entries.first, entries.last)
            self.store(entries, spans, answers)
            self.replicate(messages, spans, entries)
        else:
            if self.direct and not answers and raftlog.stable_index == raftlog.last_index:
                self.answer()  # a commit index alone is not written to disk
            elif entries.last or commit_advanced or answers:
                message = core.storage_append(entries, True if commit_advanced else None, None, answers)
                self.driver.store(message, entries.last != 0)
                if not entries.last:
                    self.answer()  # reply to local clients before telling the peers
            for message in messages:
                self.driver.send(message)
        if committed.last:
            message = new_message(STORAGE_APPLY, APPLY_THREAD, core.id, 0)
            message.entries = committed
            answer = new_message(STORAGE_APPLY_RESP, core.id, APPLY_THREAD, 0)
            answer.entries = committed
            message.responses = (answer,)
            self.driver.apply(message)
        self.answer()
        return True

    cdef int answer(self) except -1:
        """Reply to the local callers that wait for a commit, if the commit index has advanced."""
        if self.raftlog.commit_index > self.answered_index:
            self.answered_index = self.raftlog.commit_index
            self.driver.reply_committed()
        return 0

    # ---------------------------------------------------------------------------------------------------------- store

    cdef int store(self, EntryRange entries, list spans, list answers) except -1:
        """Submit new entries to the writer. `answers` are delivered once the entries are durable."""
        cdef _Write write = _Write.__new__(_Write)
        cdef Message answer
        cdef bytes ack = b""
        cdef uint8_t *p
        write.owner = self
        write.last = entries.last
        write.last_term = self.raftlog.last_term
        write.term = self.raft.term
        write.answers = answers
        if answers:
            answer = answers[0]
            if answer.to != self.core.id and answer.to == self.writer_acks.leader and answer.index == entries.last:
                ack = PyBytes_FromStringAndSize(NULL, fmt.APP_RESP_HEAD_BYTES)
                p = <uint8_t *>PyBytes_AS_STRING(ack)
                store_u64(p, answer.term)
                store_u64(p + 8, 0)
                store_u64(p + 16, answer.index)
                store_u64(p + 24, 0)
                store_u64(p + 32, 0)
                p[40] = 0
                ack = self.writer_acks.prepare(encode_frame(FRAME_APP_RESP, ack))
                write.acknowledges = PyBytes_GET_SIZE(ack) != 0
        self.appends.begin(entries.last)
        state = new_tuple(HardState, (self.raft.term, self.raft.vote, self.raftlog.commit_index))
        self.submit(spans, entries.first, entries.last, state, True, write, None, ack)
        return 0

    cdef int written(self, _Write write) except -1:
        """Finish a write: mark its entries stable in the core and deliver their acknowledgements."""
        cdef Message answer
        cdef bint acknowledged = write.acknowledges and self.writer.acknowledged
        cdef Py_ssize_t place
        cdef Driver driver = self.driver
        self.appends.end()
        if not driver.running:
            return 0
        try:
            for place in range(1 if acknowledged else 0, len(write.answers)):
                answer = write.answers[place]
                if answer.to == self.core.id:
                    self.core.step(answer)
                else:
                    driver.send(answer)
            if write.term == self.raft.term:
                self.raftlog.stable_to(write.last, write.last_term)
                commit_synced(self.raft)
        except Exception as error:
            driver.fail(error)
        if acknowledged and self.appends.in_flight and not driver.waits_for_disk():
            return 0  # more writes will finish soon; the last one, or a tick, applies all their entries
        driver.flush()
        return 0

    # ------------------------------------------------------------------------------------------------------ replicate

    cdef int replicate(self, list messages, list spans, EntryRange entries) except -1:
        """Send `messages`. Peers that need exactly the new `entries` share one encoded frame."""
        cdef Message message, before = None
        cdef Connection connection
        cdef bytes frame = None
        cdef Py_ssize_t size = 0, written, whole
        cdef Py_buffer buffers[SPANS_MAX]
        cdef iovec parts[SPANS_MAX + 1]
        cdef int count = 0, place
        if len(spans) <= SPANS_MAX and messages:
            for span in spans:
                PyObject_GetBuffer(span, &buffers[count], PyBUF_SIMPLE)
                parts[count + 1].iov_base = buffers[count].buf
                parts[count + 1].iov_len = <size_t>buffers[count].len
                size += buffers[count].len
                count += 1
        try:
            for message in messages:
                connection = self.free_connection(message, entries) if count else None
                if connection is None:
                    self.driver.send(message)
                    continue
                if before is None or before.index != message.index or before.commit != message.commit:
                    frame = self.encode(message, size)
                    parts[0].iov_base = PyBytes_AS_STRING(frame)
                    parts[0].iov_len = <size_t>PyBytes_GET_SIZE(frame)
                    before = message
                self.commit_said[message.to] = message.commit
                self.held.pop(message.to, None)
                if self.awaited and message.commit >= self.awaited.get(message.to, message.commit + 1):
                    del self.awaited[message.to]
                whole = PyBytes_GET_SIZE(frame) + size
                connection.sent_bytes += whole
                connection.sent_frames += 1
                written = writev(connection.fd, parts, count + 1) if connection.fd >= 0 else 0  # TLS has none
                if written != whole:
                    connection.write_rest([frame, *spans], max(written, 0))
        finally:
            for place in range(count):
                PyBuffer_Release(&buffers[place])
        return 0

    cdef Connection free_connection(self, Message message, EntryRange entries):
        """Return the peer's connection if `message` carries exactly `entries` and can go whole now, else None."""
        cdef Connection connection
        if message.entries.first != entries.first or message.entries.last != entries.last:
            return None
        if message.to in self.waiting or message.to in self.holders:
            return None
        link = self.links.get(message.to)
        if link is None:
            return None
        connection = link.outgoing.get(BULK)
        return connection if connection is not None and connection.is_free() else None

    cdef bytes encode(self, Message message, Py_ssize_t size):
        cdef bytes head = PyBytes_FromStringAndSize(NULL, fmt.APP_HEAD_BYTES)
        cdef uint8_t *p = <uint8_t *>PyBytes_AS_STRING(head)
        store_u64(p, message.term)
        store_u64(p + 8, message.log_term)
        store_u64(p + 16, message.index)
        store_u64(p + 24, message.commit)
        return encode_frame(FRAME_APP, head, size)
