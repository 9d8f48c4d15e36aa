# Cython types for switchboard.py. The pure-Python implementation does not use this file.

import cython

from smtpraft.cluster.network.connection cimport Connection


cdef class Switchboard:
    cdef public dict links
    cdef public object _receiver
    cdef public bint _stopping

    @cython.locals(connection=Connection)
    cpdef bint send(self, object peer, object type, object head, object spans=*) except -1
    @cython.locals(connection=Connection)
    cpdef bint send_control(self, object peer, object frame) except -1
    cpdef frames_received(self, Connection connection, list frames)
