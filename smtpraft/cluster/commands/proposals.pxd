# Cython types for proposals.py. The pure-Python implementation does not use this file.

import cython

from smtpraft.cluster.commands.lane cimport Lane


cdef class Proposals:
    cdef public object commit_times
    cdef public object _clock
    cdef public object _node
    cdef public bytes _known
    cdef public object _random_bytes
    cdef public Py_ssize_t _max_pending_bytes
    cdef public Py_ssize_t _pending_bytes
    cdef public Py_ssize_t _eager
    cdef public bint _hurried
    cdef public object _unassigned
    cdef public dict _by_seq
    cdef public object _outbox
    cdef public bint has_more
    cdef public double _taken_at
    cdef public dict _marks
    cdef public bint _mark_wanted
    cdef public double _marked_at
    cdef public unsigned long long _next_seq
    cdef public bytes _nonce
    cdef public double _open_at
    cdef public bint _wanted
    cdef public bint is_stalled
    cdef public dict _down
    cdef public dict _predicted
    cdef public dict _certain
    cdef public object session
    cdef public Lane lane
    cdef public Py_ssize_t failed_count
    cdef public double behind_wait_s
    cdef public double _applied_at

    cpdef bint propose_in_lane(self, object command, object done, double deadline_s, object predicted) except -1
    cpdef number_for_lane(self, Py_ssize_t lane_bytes)
    cpdef done_below(self)
    @cython.locals(size_bytes=Py_ssize_t)
    cpdef list take(self, double now, object leading_term=*, bint in_company=*)
    cdef _hand_out(self, object proposal, object done_below, double now)
    cdef bint _wants_session(self) except -1
    cdef bint _is_time(self) except -1
    cpdef bint has_work(self, double now) except -1
    cpdef predict(self, object seq, object index)
    cpdef resolved(self, object session, object seq, object result)
    cdef _next_number(self)
    cdef _of_number(self, object seq)
