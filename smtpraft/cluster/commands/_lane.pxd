from libc.stdint cimport uint64_t


cdef enum:
    COMMAND_BYTES = 25  # before a command in its payload: kind, session, number, done_below (see `envelope.py`)


cdef class LaneProposal:
    cdef bytes payload  # the first COMMAND_BYTES are the lane's to write; nobody changes it once it is handed out
    cdef readonly uint64_t seq
    cdef readonly double began
    cdef readonly double deadline_s
    cdef readonly double handed_out_at

    cdef object commit(self, uint64_t index)


cdef class Lane:
    cdef object _proposals, _times
    cdef object _clock  # None: the machine's, which is read in C
    cdef dict _open  # by number, oldest first
    cdef dict _foreseen
    cdef list _outbox
    cdef bint _closed
    cdef public object want_turn
    cdef readonly Py_ssize_t pending_bytes

    cdef bint propose(self, LaneProposal proposal) except -1
    cdef double now(self) except? -1


cdef int observe(histogram, double value) except -1
