# Cython types for transaction.py. The pure-Python implementation does not use this file.

import cython


@cython.final
cdef class SmtpTransaction:
    cdef readonly object mail, form
    cdef readonly list commands
    cdef public bint has_begun
    cdef str _peer
    cdef bint _is_lmtp
    cdef list _answers, _asked
    cdef object _passed_dsn

    @cython.locals(place=Py_ssize_t, utf8=bint, rcpts=list)
    cdef _plan(self, object extensions)
    @cython.locals(number=Py_ssize_t)
    cpdef read_addresses(self, object replies, str why)
    @cython.locals(answers=list, place=Py_ssize_t)
    cpdef settle(self, object answer)


cdef _path(str address, object extensions, str command, str peer)


@cython.final
cdef class DotStuffer:
    cdef readonly bint replaced
    cdef bint _line_start, _held_cr

    cpdef bytes block(self, bytes data)
