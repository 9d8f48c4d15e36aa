# Cython types for stats.py. The pure-Python implementation does not use this file.


cdef class WalStats:
    cdef public unsigned long long batches
    cdef public unsigned long long entries
    cdef public list batch_counts
    cdef public unsigned long long bytes_written
    cdef public unsigned long long syncs
    cdef public double sync_seconds
    cdef public double sync_seconds_max
    cdef public list sync_counts
    cdef public unsigned long long rolls
    cdef public unsigned long long rolls_without_spare

    cpdef wrote(self, unsigned long long entries)
    cpdef synced(self, double seconds)


cdef class WriteTimes:
    cdef public object _clock
    cdef public tuple _seconds
    cdef public double _at

    cpdef took(self, object seconds)
    cpdef worst_s(self, double within_s)
    cpdef bint last_at_least(self, Py_ssize_t count, object seconds) except -1
