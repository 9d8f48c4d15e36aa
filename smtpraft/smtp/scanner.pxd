# Cython types for scanner.py. The pure-Python implementation does not use this file.

import cython


cdef class CommandLines:
    cdef bytes _data
    cdef Py_ssize_t _position
    cdef bint _discarding

    cpdef feed(self, bytes data)
    @cython.locals(end=Py_ssize_t, line=bytes)
    cpdef next_command(self)
    cpdef bytes take_rest(self)
    cdef _unfinished_fault(self)
    cdef _keep_last_cr(self)


@cython.locals(octet=cython.uchar)
cdef bint _has_bare(bytes line) except -1
cdef tuple _command(bytes line)
cdef bytes _undecided(bytes data)


cdef class ContentReader:
    cdef readonly Py_ssize_t size_max_bytes, size_bytes
    cdef readonly bint ascii, forgotten
    cdef readonly bytes rest
    cdef bytes _held
    cdef bint _started
    cdef list _blocks
    cdef bytearray _gathered

    @cython.locals(end=Py_ssize_t)
    cpdef feed(self, bytes data)
    cdef _keep(self, bytes data, bint is_last)
