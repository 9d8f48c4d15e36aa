# Cython types for index.py. The pure-Python implementation does not use this file.

import cython


@cython.final
cdef class Extent:
    cdef readonly object first
    cdef readonly object last
    cdef readonly object segment
    cdef readonly object position
    cdef readonly object ends


cdef class EntryIndex:
    cdef public object _first_index
    cdef public list _firsts
    cdef public list _extents

    cpdef append(self, Extent extent)
