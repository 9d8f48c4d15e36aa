# Cython types for channel.py. The pure-Python implementation does not use this file.

import cython


cdef class ServerParser:
    cdef readonly int closing_code
    cdef public bytes stray

    cpdef list feed(self, bytes data)


cdef class ServerChannel:
    cdef public object _loop, _transport, _socket, _layer, _waiter, _on_late
    cdef public ServerParser _parser
    cdef readonly object replies
    cdef public int _fd
    cdef public Py_ssize_t _wanted, messages
    cdef public str _broken
    cdef public bint _paused, in_transaction, awaits_results, has_follower, is_spent
    cdef Py_ssize_t _uncounted_bytes
    cdef double _patience_s, _deadline, _timer_at
    cdef object _timer

    cdef _set_timer(self, double at)
    cdef Py_ssize_t _count_unread(self) except -1
    cpdef bint _complete(self) except -1
    cdef _watch(self)
    cpdef wake(self)


cdef class ReplyParser(ServerParser):
    cdef public bint is_strict
    cdef bytes _rest, _group_data
    cdef list _lines, _group
    cdef dict _cached
    cdef Py_ssize_t _line_count, _size
    cdef int _code
    cdef bint _has_bare_line

    @cython.locals(lines=list, line=bytes, ended=bytes, rest=bytes, is_between_replies=bint)
    cpdef list feed(self, bytes data)
    @cython.locals(code=int, text=bytes)
    cdef _line(self, bytes line)
    cdef _line_without_code(self, bytes line)


@cython.locals(code=int, digit=int, place=Py_ssize_t)
cdef int _code_of(bytes line) except -1
