# Cython types for disk_health.py. The pure-Python implementation does not use this file.

import cython

from smtpraft.storage.stats cimport WriteTimes


cdef class DiskHealth:
    cdef public object _options
    cdef public object _writer
    cdef public object _applier
    cdef public object _core
    cdef public object _heartbeats
    cdef public object _files
    cdef public object _connected
    cdef public double _timeout_s
    cdef public object _look_at_room
    cdef public object _room
    cdef public object _look
    cdef public double _look_at
    cdef public str _short
    cdef public bint nearly_full
    cdef public object _nearly_full_bytes
    cdef public double _slow_since
    cdef public double _led_at
    cdef public double _hand_over_at
    cdef public object _proof_index
    cdef public bint _probing

    cpdef report(self)
    cdef _judge_room(self, double now)
    cdef bint _hangs(self, double age_s) except -1
    @cython.locals(pace=WriteTimes, limit_s=double, age_s=double, hangs=bint)
    cdef bint _judge_pace(self, double now) except -1
