# Cython types for delivery.py. The pure-Python implementation does not use this file.

import cython

from smtpraft.delivery.destination cimport DestinationQueue, Job
from smtpraft.delivery.dispatcher cimport Dispatcher
from smtpraft.delivery.outcomes cimport Outbox
from smtpraft.delivery.schedule cimport Schedule


cdef class Delivery:
    cdef dict __dict__
    cdef object __weakref__
    cdef public object settings, deferrals, body_in_memory, body_view, conclude, conclude_fast
    cdef public bint draining
    cdef public Py_ssize_t taken_ahead
    cdef readonly object _client, _node, _guard, _discarder, _timer
    cdef bint _sends_dots
    cdef Schedule _schedule
    cdef Dispatcher _dispatcher
    cdef Outbox _outbox

    cpdef _follow(self)
    cdef _set_timer(self, object now_ms)
    cdef _kick_woken(self)
    @cython.locals(job=Job)
    cpdef Job take(self, DestinationQueue queue)
    @cython.locals(ready_count=Py_ssize_t)
    cdef Job _take_due(self, DestinationQueue queue)
    cpdef kick(self, DestinationQueue queue)
    cpdef may_complete(self, Job job)
    cpdef in_contact(self)
    cpdef session_worked(self, DestinationQueue queue)
