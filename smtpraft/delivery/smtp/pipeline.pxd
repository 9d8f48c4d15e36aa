# Cython types for pipeline.py. The pure-Python implementation does not use this file.

import cython

from smtpraft.delivery.destination cimport DestinationQueue, Job
from smtpraft.delivery.smtp.channel cimport ServerChannel

cdef object _NEW, _ENVELOPE, _TEXT, _DOT

cpdef bint is_simple(Job job) except -1
cpdef bint must_give_way(object connection, DestinationQueue queue) except -1
cpdef bytes plain_envelope(str sender, list recipients, Py_ssize_t size_bytes, object extensions)


@cython.final
cdef class Attempt:
    cdef public Job job
    cdef public double started
    cdef public object stage, content, blocks, text, view
    cdef public bytes envelope, unsent
    cdef public bint is_first


@cython.final
cdef class Pipeline:
    cdef object _source, _peer, _loop, _over, _extensions, _stuffer
    cdef DestinationQueue _queue
    cdef ServerChannel _connection
    cdef Attempt _current, _next
    cdef Py_ssize_t _messages_max, _end_bytes
    cdef double _command_s, _dot_s
    cdef bint _is_secure

    cdef _leave(self)
    @cython.locals(place=Py_ssize_t, count=Py_ssize_t, recipient_count=Py_ssize_t)
    cdef bint _go_on(self) except -1
    cdef _begin(self)
    cdef _begin_first(self, Attempt attempt)
    cdef _send_envelope(self, Attempt attempt)
    cdef _has_begun(self, Attempt attempt)
    cdef _begin_text(self, Attempt attempt)
    @cython.locals(end_bytes=Py_ssize_t)
    cdef _send_text(self, Attempt attempt)
    @cython.locals(behind=Attempt, last=Py_ssize_t, sent=Py_ssize_t)
    cdef _send_dot(self, Attempt attempt)
    cdef _delivered(self, Attempt attempt, Py_ssize_t reply_count)
    cdef Attempt _taken(self)
    cdef _try_to_prepare(self, Attempt attempt)
    cdef _prepare(self, Attempt attempt)
    cdef bint _prepare_fast(self, Attempt attempt) except -1
    cdef bytes _planned_envelope(self, Attempt attempt, list addresses)
    cdef _idle(self)
    cdef _end_idling(self)
