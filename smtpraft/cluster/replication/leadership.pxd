# Cython types for leadership.py. The pure-Python implementation does not use this file.


cdef class Leadership:
    cdef dict __dict__  # holds the attributes that the hot path does not use
    cdef public object role
    cdef public object term
    cdef public double since
