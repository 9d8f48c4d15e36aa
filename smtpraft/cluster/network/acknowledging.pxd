# Cython types for acknowledging.py. The pure-Python implementation does not use this file.

from smtpraft.cluster.network.connection cimport Connection


cdef class WriterAcks:
    cdef public object _in_a_hurry
    cdef public object _transport
    cdef readonly object _writer
    cdef public object _tasks
    cdef public object _wanted
    cdef readonly object _line
    cdef readonly Connection _connection
    cdef public object leader

    cpdef bytes prepare(self, bytes frame)
