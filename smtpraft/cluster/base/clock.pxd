# Cython types for clock.py. The pure-Python implementation does not use this file.

cdef class StampClock:
    cdef public object _wall
    cdef public object _passed
    cdef public object _stamp_ms
    cdef public double _at_s
    cdef public double _steered_at_s
    cdef public list jumps

    cpdef now_ms(self)
