# Cython types for outcomes.py. The pure-Python implementation does not use this file.

import cython

cdef object _IS_DELIVERED, _DELIVERED
cdef dict _SHAPES

cdef _server_name(object destination, object peer)
cdef str _reply_text(object answer)
cpdef log_result(
    object info, object recipient, object destination, object state, object answer, object peer, object delay_ms
)


@cython.final
cdef class Outbox:
    cdef object _report, _answered, _room, _wanted, _empty, _has_room, _gathered
    cdef list _waiting
    cdef double _busy_until
    cdef bint _stopped
    cdef readonly Py_ssize_t unreported

    cpdef put(self, object job, object outcome)
    cpdef put_all(self, object outcomes, object job=*)
