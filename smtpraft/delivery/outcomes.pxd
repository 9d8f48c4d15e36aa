# Cython types for outcomes.py. The pure-Python implementation does not use this file.

import cython

from smtpraft.delivery.destination cimport Job

cdef object _IS_DELIVERED, _DELIVERED, _DELIVERED_NUMBER, _encode
cdef dict _SHAPES

@cython.locals(place=Py_ssize_t, text=str)
cpdef fast_delivery(Job job, list replies, object peer, object metrics)
cdef str _with_security(str reply, str security)
cdef _count_delivery(object metrics, str security)
cdef _server_name(object destination, object peer)
cdef str _reply_text(object answer)
cpdef log_result(
    object info, object recipient, object destination, object state, object answer, object peer, object delay_ms
)


@cython.final
cdef class Outbox:
    cdef object _report, _report_at_once, _loop, _answered, _room, _wanted, _empty, _has_room, _gathered
    cdef list _waiting, _pending
    cdef double _busy_until, _patience_s, _overdue_at
    cdef bint _stopped
    cdef readonly Py_ssize_t unreported

    cpdef bint is_overdue(self) except -1
    cpdef put(self, object job, object outcome)
    cpdef put_all(self, object outcomes, object job=*)
