# Cython types for catalog.py. The pure-Python implementation does not use this file.

from smtpraft.storage.segments.index cimport EntryIndex, Extent
from smtpraft.storage.stats cimport WalStats


cdef class Catalog:
    cdef public object lock
    cdef public object changed
    cdef public EntryIndex index
    cdef public list segments
    cdef public bint closed

    cpdef record_batches(self, WalStats stats, list batches)
