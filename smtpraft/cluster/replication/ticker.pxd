# Cython types for ticker.py. The pure-Python implementation does not use this file.


cdef class Ticker:
    cdef object _loop
    cdef object _clock
    cdef object _callback
    cdef object _handle
    cdef double _tick_s
    cdef double _check_s
    cdef double _sweep_s
    cdef double _next_tick
    cdef double _next_check
    cdef double _next_sweep
    cdef public double lag_s

    cpdef double advance(self) except? -1
    cpdef bint check_due(self, double now) except -1
    cpdef bint sweep_due(self, double now) except -1
