# Cython types for destination.py. The pure-Python implementation does not use this file.

import cython

cdef object _IDLE


@cython.final
cdef class Ready:
    cdef dict _senders
    cdef object _bounces, _resumed
    cdef Py_ssize_t _count
    cdef long long _taken
    cdef readonly long long popped

    cpdef append(self, Job job)
    @cython.locals(job=Job)
    cpdef bint begins_fast(self) except -1
    cpdef Job popleft(self)


@cython.final
cdef class DestinationQueue:
    cdef object __weakref__
    cdef public object destination, transport_name, servers, memory, evidence, outage, pace
    cdef readonly Ready ready
    cdef readonly list idle
    cdef public Py_ssize_t loaded, awaiting_trial, slots, connections, detours, messages_per_connection, strikes
    cdef public long long overdue_mark, transactions
    cdef public bint suspended, blocked, rewrites
    cdef object _turn_at, _probe_s, _probe_s_min, _jitter
    cdef Py_ssize_t _connections_max, _crowded_at
    cdef double _crowded_until

    cpdef Py_ssize_t slots_allowed(self, double now) except -1
    cpdef double reserve_turn(self, double now) except? -1
    cpdef bint succeeded(self) except -1


@cython.final
cdef class Item:
    cdef public object info
    cdef readonly dict jobs
    cdef public Py_ssize_t routing, workers_lost
    cdef public bint gone, unsure, passed_trial


@cython.final
cdef class Job:
    cdef Item _item
    cdef tuple _recipients
    cdef readonly DestinationQueue queue
    cdef public tuple ordinals
    cdef public object state, due_ms, epoch, outcome
    cdef public dict reported
    cdef public bint is_fast, has_ended
    cdef public str id, sender, client
    cdef public list addresses
    cdef public object offset, size_bytes, accepted_ms, origin, expand

    cpdef Py_ssize_t recipient_count(self) except -1
    cpdef tuple due(self, object now_ms, Py_ssize_t count_max)
    cpdef next_due_ms(self)
