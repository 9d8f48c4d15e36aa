# Cython types for compaction.py. The pure-Python implementation does not use this file.


cdef class Compaction:
    cdef public object _log
    cdef public object _forget
    cdef public object _clock
    cdef public object _wal
    cdef public object _machine
    cdef public object _applier
    cdef public object _files
    cdef public object _options
    cdef public object _snapshots
    cdef public object _disk
    cdef public object _headroom
    cdef public object _recycled
    cdef public bint _running
    cdef public double _log_at
    cdef public double _not_before
    cdef public double _room_at
    cdef public object compacted_entries

    cpdef consider(self, object retain_index, object on_failure)
    cdef _target(self, object retain_index)
