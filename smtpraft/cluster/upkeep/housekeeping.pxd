# Cython types for housekeeping.py. The pure-Python implementation does not use this file.

from smtpraft.cluster.upkeep.compaction cimport Compaction
from smtpraft.consensus.rawnode cimport RawNode


cdef class Housekeeping:
    cdef public RawNode _core
    cdef public object _entries
    cdef public object _snapshots
    cdef public object _clock
    cdef public object _on_failure
    cdef public object _scrubbing
    cdef public object _abstention
    cdef public object _relief
    cdef public Compaction _compaction
