# cython: language_level=3, boundscheck=False, wraparound=False, cdivision=True, initializedcheck=False
# cython: autotestdict=False, auto_pickle=False
"""The compiled fast path for this node's commands, from proposal to the reply at commit.

A command arrives with a complete payload, except for the session, seq and `done_below`, which `Lane` fills in.
`committed` scans committed entries once and replies to the fast path's commands. `Proposals` handles everything else,
and takes over the pending commands when the fast path no longer applies. `lane.PlainLane` is the specification.
"""

from __future__ import annotations

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.stdint cimport uint8_t, uint32_t, uint64_t

from smtpraft.cluster.base.clock import passed_s as machine_clock
from smtpraft.fastlog import CorruptEntry

cdef extern from "../../_fastlog.h" nogil:
    enum:
        RECORD_HEADER_BYTES
    uint64_t load_u64(const uint8_t *)
    uint32_t load_u32(const uint8_t *)
    void store_u64(uint8_t *, uint64_t)

cdef extern from "../base/_clock.h" nogil:
    double passed_s()

cdef enum:
    NORMAL = 0  # fastlog.ENTRY_NORMAL
    OPEN = 0  # payload kinds from `envelope.py`
    COMMAND = 1
    CANCEL = 2
    DOWN = 3


cdef int observe(histogram, double value) except -1:
    """Add `value` to a histogram; the C equivalent of `Histogram.observe`."""
    cdef list counts = histogram.counts
    cdef Py_ssize_t place = 0
    cdef double bound
    for bound in histogram.bounds:
        if value <= bound:
            break
        place += 1
    counts[place] += 1
    histogram.sum += value
    return 0


cdef class LaneProposal:
    """One command on the fast path: its payload and times. A subclass adds the caller that waits for it."""

    cdef object commit(self, uint64_t index):
        """Reply to the caller and return the predicted result: the command is committed at `index` and will apply.

        This runs inside a driver turn, so it must be quick, must not raise, and must not propose anything.
        """
        raise NotImplementedError

    @property
    def command(self):
        """The command for the state machine, without its header."""
        return self.payload[COMMAND_BYTES:]

    def waiter(self):
        """Return the `done` and `foreseen` callbacks for `Proposals.propose`."""
        raise NotImplementedError


cdef class _Submitted(LaneProposal):
    """A command that Python code submitted through `Lane.submit`."""

    cdef object done, foreseen

    cdef object commit(self, uint64_t index):
        answer = self.foreseen(index)
        self.done(answer, None)
        return answer

    def waiter(self):
        return self.done, self.foreseen


cdef class Lane:
    """One node's fast path for commands, compiled."""

    def __init__(self, proposals, dict foreseen, clock=machine_clock):
        self._clock = None if clock is machine_clock else clock
        self._proposals = proposals
        self._times = proposals.commit_times
        self._foreseen = foreseen
        self._open = {}
        self._outbox = []
        self.want_turn = None

    cdef double now(self) except? -1:
        """Return the time of the node's clock."""
        if self._clock is None:
            return passed_s()
        return self._clock()

    def __len__(self):
        return len(self._open)

    def __contains__(self, seq):
        return seq in self._open

    @property
    def has_some(self):
        """True if a command is waiting to be sent to the leader."""
        return len(self._outbox) > 0

    @property
    def first_open(self):
        """The lowest seq of an uncommitted fast-path command, or 0 if there is none."""
        for seq in self._open:
            return seq
        return 0

    @property
    def first_began(self):
        """The time at which the oldest uncommitted command was proposed; infinity if there is none."""
        cdef LaneProposal proposal
        for proposal in self._open.values():
            return proposal.began
        return float("inf")

    cdef bint propose(self, LaneProposal proposal) except -1:
        """Queue a command and return True, or change nothing and return False if it must go through `Proposals`."""
        cdef Py_ssize_t size = PyBytes_GET_SIZE(proposal.payload)
        if self._closed or self.want_turn is None:
            return False
        seq = self._proposals.number_for_lane(self.pending_bytes + size)
        if not seq:
            return False
        proposal.seq = seq
        proposal.began = self.now()
        proposal.handed_out_at = 0
        self._open[seq] = proposal
        self.pending_bytes += size
        if not self._outbox:
            self.want_turn()
        self._outbox.append(proposal)
        return True

    def submit(self, bytes command, done, foreseen, double deadline_s):
        """Like `propose`, but callable from Python."""
        cdef _Submitted proposal = _Submitted.__new__(_Submitted)
        proposal.payload = bytes(COMMAND_BYTES) + command
        proposal.deadline_s = deadline_s
        proposal.done = done
        proposal.foreseen = foreseen
        return self.propose(proposal)

    def hand_out(self, uint64_t session, uint64_t done_below, double now, Py_ssize_t bytes_max):
        """Dequeue the payloads to propose, oldest first, until their total size reaches `bytes_max`."""
        cdef list payloads = []
        cdef Py_ssize_t size = 0
        cdef LaneProposal proposal
        cdef uint8_t *at
        for proposal in self._outbox:
            if size >= bytes_max:
                break
            at = <uint8_t *>PyBytes_AS_STRING(proposal.payload)
            at[0] = COMMAND
            store_u64(at + 1, session)
            store_u64(at + 9, proposal.seq)
            store_u64(at + 17, done_below)
            proposal.handed_out_at = now
            size += PyBytes_GET_SIZE(proposal.payload)
            payloads.append(proposal.payload)
        if len(payloads) == len(self._outbox):
            self._outbox = []
        else:
            self._outbox = self._outbox[len(payloads):]
        return payloads

    def committed(self, span, uint64_t session):
        """Reply to the fast-path commands in `span`, and return the other entries as `fastlog.proposed` does.

        Commands that follow an OPEN, CANCEL or DOWN entry are returned too, for `CommitReplies` to decide.
        """
        cdef const uint8_t[::1] view = span
        cdef const uint8_t *p
        cdef const uint8_t *end
        cdef const uint8_t *stop
        cdef const uint8_t *payload
        cdef uint64_t index
        cdef double now = 0
        cdef bint certain = True
        cdef list found = []
        cdef LaneProposal proposal
        if view.shape[0] == 0:
            return found
        p = &view[0]
        stop = p + view.shape[0]
        while p < stop:
            if stop - p < RECORD_HEADER_BYTES or load_u32(p + 4) < RECORD_HEADER_BYTES or load_u32(p + 4) > stop - p:
                raise CorruptEntry("no whole entry")
            end = p + load_u32(p + 4)
            payload = p + RECORD_HEADER_BYTES
            index = load_u64(p + 16)
            if (
                p[32] != NORMAL
                or end - payload < COMMAND_BYTES
                or payload[0] != COMMAND
                or load_u64(payload + 1) == 0
            ):
                found.append((index, p[32], PyBytes_FromStringAndSize(<const char *>payload, end - payload)))
                if p[32] == NORMAL and end > payload and payload[0] in (OPEN, CANCEL, DOWN):
                    certain = False
            elif load_u64(payload + 1) == session:
                seq = load_u64(payload + 9)
                proposal = self._open.pop(seq, None) if certain and self._open else None
                if proposal is None:
                    found.append((index, seq, None))
                else:
                    if now == 0:
                        now = self.now()
                    self.pending_bytes -= PyBytes_GET_SIZE(proposal.payload)
                    self._foreseen[seq] = (index, proposal.commit(index))
                    observe(self._times, now - proposal.began)
            p = end
        return found

    def give_back(self):
        """Remove and return all uncommitted commands, oldest first."""
        cdef list given = list(self._open.values())
        self._open = {}
        self._outbox = []
        self.pending_bytes = 0
        return given

    def close(self):
        """Refuse all further commands."""
        self._closed = True
