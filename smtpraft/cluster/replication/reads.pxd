# Cython types for reads.py. The pure-Python implementation does not use this file.

cdef class Reads:
    cdef public double _retry_s
    cdef public bytes _prefix
    cdef public object _numbers
    cdef public list _new
    cdef public dict _rounds
    cdef public list _confirmed
    cdef public list _confirmed_urgent

    cpdef applied(self, unsigned long long applied_index)
    cpdef bint has_work(self, double now) except -1
