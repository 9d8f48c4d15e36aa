# Cython types for lease.py. The pure-Python implementation does not use this file.

import cython


cdef class HeldLease:
    cdef readonly double lease_s
    cdef readonly object session
    cdef readonly double expires_at
    cdef object _nonce
    cdef dict _asked_at

    cpdef ask(self, double now)
    cpdef granted(self, object nonce, object session)
    cpdef granted_by_quorum(self, double contact_at, object session)
    cpdef double remaining_s(self, double now, object session) except? -1
    cdef _extend(self, double until, object session)


cdef class LeaseGranter:
    cdef readonly double lease_s
    cdef readonly double grant_window_s
    cdef readonly double since
    cdef dict _asked
    cdef dict _answered_at
    cdef dict _going_down
    cdef dict _known

    cpdef asked(self, object node, object nonce)
    cpdef grant(self, object node, object session, double now, double contact_at)
