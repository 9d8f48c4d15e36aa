# Cython types for reads.py. The pure-Python implementation does not use this file.

cdef class Reads:
    cdef public double _retry_s
    cdef public bytes _prefix
    cdef public object binding
    cdef public object _round
    cdef public double _retry_at
    cdef public list _asked
    cdef public list _confirmed

    cpdef applied(self, unsigned long long applied_index)
    cpdef bint has_work(self, double now) except -1
