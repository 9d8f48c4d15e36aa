# Cython types for attempt.py. The pure-Python implementation does not use this file.

import cython

cdef object _new_tuple, _DELIVERED, _MESSAGE

@cython.locals(text=str)
cpdef answer_of(object reply, object command)
@cython.locals(at=Py_ssize_t, first=Py_ssize_t)
cdef str _enhanced(int code, str text)
cpdef str clipped(str text, Py_ssize_t bytes_max)
