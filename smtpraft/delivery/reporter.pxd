# Cython types for reporter.py. The pure-Python implementation does not use this file.

import cython

from smtpraft.delivery.destination cimport Job
from smtpraft.delivery.outcomes cimport Outbox
from smtpraft.delivery.schedule cimport Schedule


@cython.final
cdef class Reporter:
    cdef dict __dict__
    cdef object _metrics, _concluder, _records
    cdef Schedule _schedule
    cdef readonly Outbox outbox
    cdef readonly Py_ssize_t notices_weight

    cpdef conclude(self, Job job, object answered, object content, object peer, object seconds)
    cpdef conclude_fast(self, Job job, list replies, object peer, object seconds)
    cdef _report(self, Job job, object outcome)
