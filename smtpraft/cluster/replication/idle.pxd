# Cython types for idle.py. The pure-Python implementation does not use this file.

import cython

from smtpraft.cluster.network.heartbeats cimport Heartbeats
from smtpraft.consensus.progress cimport Progress
from smtpraft.consensus.rawnode cimport RawNode


cdef class Idle:
    cdef RawNode _core
    cdef Heartbeats _heartbeats
    cdef double _overdue_s
    cdef unsigned long long _index
    cdef public double changed_at

    cpdef observe(self, double now, bint is_well)
    cpdef bint is_steady(self, double now) except -1
    @cython.locals(since=double, progress=Progress)
    cpdef bint is_on_time(self, double now) except -1
