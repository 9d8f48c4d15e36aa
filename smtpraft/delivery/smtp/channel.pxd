# Cython types for channel.py. The pure-Python implementation does not use this file.

import cython

cdef object _new_tuple


@cython.final
cdef class ReplyParser:
    cdef bytes _rest, _group_data
    cdef list _lines, _group
    cdef Py_ssize_t _line_count, _size
    cdef int _code
    cdef bint _has_bare_line
    cdef readonly bytes stray
    cdef public bint is_strict
    cdef dict _cached

    @cython.locals(lines=list, rest=bytes, ended=bytes, line=bytes)
    cpdef list feed(self, bytes data)
    @cython.locals(code=int, text=bytes)
    cdef _line(self, bytes line)


cdef class ServerChannel:
    cdef public object _loop, _transport, _socket, _layer, _waiter, _timer
    cdef public object replies, lost, on_event, on_late
    cdef public ReplyParser _parser
    cdef public str _broken
    cdef public int _fd
    cdef public Py_ssize_t _uncounted_bytes, _wanted, messages
    cdef public double _patience_s, _deadline, _timer_at
    cdef public bint _lmtp, _paused, in_transaction, awaits_results, next_has_begun, is_spent

    cpdef Py_ssize_t result_count(self, Py_ssize_t accepted) except -1
    cpdef bytes sealed(self, bytes data)
    cpdef unseal(self)
    cpdef write_dot(self, object data, object may_complete, object text=*)
    cpdef write(self, object data)
    cpdef expect(self, double timeout_s)
    cpdef _watch(self)
    cpdef _wake(self)


@cython.locals(code=int, digit=int, place=int)
cdef int _code_of(bytes line) except -1
