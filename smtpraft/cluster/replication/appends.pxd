# Cython types for appends.py. The pure-Python implementation does not use this file.

from smtpraft.consensus.messages cimport Message


cdef class Appends:
    cdef public object _core
    cdef public object _piece_bytes_max
    cdef public object _entries
    cdef public Py_ssize_t in_flight
    cdef public object _writing
    cdef public unsigned long long durable_index

    cpdef bint follows(self, unsigned long long first) except -1
    cpdef begin(self, unsigned long long last)
    cpdef end(self)
    cpdef written(self)
    cpdef finished(self, Message message)
