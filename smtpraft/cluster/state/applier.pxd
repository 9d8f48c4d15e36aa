# Cython types for applier.py. The pure-Python implementation does not use this file.

import cython


@cython.final
cdef class Batch:
    cdef readonly unsigned long long first
    cdef readonly unsigned long long last
    cdef readonly Py_ssize_t size_bytes
    cdef readonly object spans


cdef class Applier:
    cdef dict __dict__
    cdef public object _is_urgent
    cdef public Py_ssize_t _lazy_bytes_max
    cdef public object _work
    cdef public object _held
    cdef public Py_ssize_t _work_bytes
    cdef public object _lock
    cdef public object _summon
    cdef public object _sessions
    cdef public double _lazy_since
    cdef public unsigned long long _submitted_index
    cdef public unsigned long long _summoned_index
    cdef public unsigned long long _machine_index
    cdef public unsigned long long applied_index

    cpdef submit(self, Batch batch, bint urgent=*)
    cpdef hurry_old(self, double now)
    @cython.locals(at=Py_ssize_t, count=Py_ssize_t)
    cdef Py_ssize_t _admit(self, object spans, list items, list own, object result) except -1
    @cython.locals(before=Py_ssize_t)
    cdef Py_ssize_t _admit_each(self, object entries, list items, list own, object result) except -1
