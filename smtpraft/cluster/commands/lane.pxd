# Cython types for lane.py. The pure-Python implementation does not use this file.

import cython

from libc.stdint cimport uint64_t


@cython.final
cdef class LaneProposal:
    cdef bytes payload
    cdef readonly uint64_t seq
    cdef readonly double began
    cdef readonly double deadline_s
    cdef readonly double handed_out_at
    cdef object _done
    cdef object _predicted

    cdef object commit(self, uint64_t index)


@cython.final
cdef class Lane:
    cdef object _clock
    cdef object _proposals
    cdef dict _predicted
    cdef dict _open
    cdef list _outbox
    cdef bint _closed
    cdef readonly Py_ssize_t pending_bytes
    cdef public object want_turn

    @cython.locals(pending_bytes=Py_ssize_t, proposal=LaneProposal)
    cpdef bint submit(self, object command, object done, object predicted, object deadline_s) except -1
    @cython.locals(proposal=LaneProposal)
    cpdef bint precedes(self, uint64_t seq) except -1
    @cython.locals(proposal=LaneProposal)
    cpdef bytes hand_out(self, object session, object done_below, double now)
    @cython.locals(entries=list, others=list, entry=tuple, certain=bint, now=double, proposal=LaneProposal)
    cpdef list committed(self, object span, object session)


@cython.locals(counts=list, place=Py_ssize_t, bound=double)
cdef int observe(object histogram, double value) except -1
