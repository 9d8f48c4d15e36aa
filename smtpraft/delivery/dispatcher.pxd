# Cython types for dispatcher.py. The pure-Python implementation does not use this file.

import cython

from smtpraft.delivery.destination cimport DestinationQueue
from smtpraft.delivery.outcomes cimport Outbox
from smtpraft.delivery.reporter cimport Reporter


@cython.final
cdef class Turns:
    cdef object _begin, _timer
    cdef dict _waiting
    cdef Py_ssize_t _left
    cdef double _left_until

    cpdef ask(self, object queue)
    @cython.locals(now=double)
    cpdef go_on(self)


@cython.final
cdef class Dispatcher:
    cdef dict __dict__
    cdef object _source, _node, _loop
    cdef Reporter _reporter
    cdef Outbox _outbox
    cdef readonly Turns turns
    cdef public object gate

    cpdef kick(self, DestinationQueue queue)
    cpdef bint may_begin_any(self) except -1
    cpdef Py_ssize_t room_for_results(self) except? -1
    cpdef bint is_too_early(self, DestinationQueue queue, double now) except -1
    @cython.locals(now=double, due=Py_ssize_t, begun=Py_ssize_t)
    cpdef _begin(self, DestinationQueue queue)
