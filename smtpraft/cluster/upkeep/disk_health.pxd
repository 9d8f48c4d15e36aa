# Cython types for disk_health.py. The pure-Python implementation does not use this file.

import cython

from smtpraft.storage.stats cimport WriteTimes


cdef class DiskHealth:
    cdef public object _options
    cdef public object _writer
    cdef public object _applier
    cdef public object _files
    cdef public double _timeout_s
    cdef public object _look_at_room
    cdef public object _room
    cdef public object _look
    cdef public double _look_at
    cdef public str _short
    cdef public bint nearly_full
    cdef public object _nearly_full_bytes
    cdef public double _slow_at
    cdef public bint hangs

    cpdef report(self)
    cdef _judge_room(self, double now)
    @cython.locals(pace=WriteTimes, age_s=double)
    cdef _judge_pace(self, double now)
