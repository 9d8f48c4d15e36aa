# Cython types for ticker.py. The pure-Python implementation does not use this file.

import cython


cdef class Ticker:
    cdef object _loop
    cdef object _clock
    cdef object _callback
    cdef object _handle
    cdef double _tick_s
    cdef double _check_s
    cdef double _sweep_s
    cdef double _timer_at
    cdef double _next_tick
    cdef double _next_check
    cdef double _next_sweep
    cdef public long skipping
    cdef public double lag_s
    cdef double _late_s

    @cython.locals(now="double", count="long")
    cpdef long advance(self) except -1
    @cython.locals(now="double", count="long")
    cpdef long wake(self) except -1
    @cython.locals(now="double", timer_at="double", ticks_until_due="long long")
    cpdef schedule(self, long idle_ticks, double due_at)
    cpdef double late_s(self, double now) except -1
    cpdef bint check_due(self, double now) except -1
    cpdef bint sweep_due(self, double now) except -1
    cpdef swept(self, double now)
