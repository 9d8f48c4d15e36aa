from libc.stdint cimport uint64_t


cdef enum:
    COMMAND_BYTES = 25  # size of a command's header: kind, session, seq, done_below (see `envelope.py`)


cdef class LaneProposal:
    cdef bytes payload  # `Lane` fills in the first COMMAND_BYTES; immutable once proposed to the leader
    cdef readonly uint64_t seq
    cdef readonly double began
    cdef readonly double deadline_s
    cdef readonly double handed_out_at

    cdef object commit(self, uint64_t index)


cdef class Lane:
    cdef object _proposals, _times
    cdef object _clock  # None: read the system clock in C
    cdef dict _open  # uncommitted proposals by seq, oldest first
    cdef dict _foreseen
    cdef list _outbox
    cdef bint _closed
    cdef public object want_turn
    cdef readonly Py_ssize_t pending_bytes

    cdef bint propose(self, LaneProposal proposal) except -1
    cdef double now(self) except? -1


cdef int observe(histogram, double value) except -1
