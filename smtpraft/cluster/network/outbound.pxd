# Cython types for outbound.py. The pure-Python implementation does not use this file.

from smtpraft.consensus.messages cimport Message


cdef class Outbound:
    cdef public object _transport
    cdef public object _log
    cdef public object _bodies
    cdef public Py_ssize_t _body_bytes_min
    cdef public object _read_entries
    cdef public object _reader
    cdef public object _is_current
    cdef public object _may_wait
    cdef public object _unreachable
    cdef public object _tasks
    cdef readonly dict waiting
    cdef readonly dict held
    cdef readonly dict awaited
    cdef readonly dict commit_said
    cdef readonly dict holders

    cpdef send(self, Message message)
    cpdef bint has_room(self, object peer) except -1
    cpdef hurry(self, object peer, object index)
    cdef _send_small(self, Message message)
    cdef _send_append(self, Message message, object spans)
