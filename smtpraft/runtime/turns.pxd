# Cython types for turns.py. The pure-Python implementation does not use this file.

import cython


cdef class LoopBudget:
    cdef public bint is_spent
    cdef public object _clock
    cdef public object _loop
    cdef public double _began
    cdef public double _spent_s
    cdef public double _promised_s
    cdef public bint _is_scheduled
    cdef public tuple _queues

    cpdef begin(self)
    cpdef bint is_over(self) except -1
    @cython.locals(now=double, spent_s=double)
    cpdef end(self)
    cdef _schedule(self)
    cdef bint _has_time(self) except -1
