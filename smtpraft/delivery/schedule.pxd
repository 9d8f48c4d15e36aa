# Cython types for schedule.py. The pure-Python implementation does not use this file.

import cython

from smtpraft.delivery.destination cimport DestinationQueue, Item, Job

cdef object _IDLE, _WAITING, _READY, _BUSY, _REPORTED, _COUNTED, _VOID, _GONE, _DISCARD, _SMTP, _LMTP

cdef bint _is_as_committed(object info, Job job) except -1


@cython.final
cdef class Schedule:
    cdef object _revoke, _on_rerouted, _node, _routes, _to_regroup, _make_queue, _order
    cdef object _level_ms, _refill_ms, _time_ms, _look_ms
    cdef Py_ssize_t _routing, _loaded_max, _growth
    cdef readonly dict _items, _fast, _needs_refill
    cdef readonly list _waiting
    cdef set _touched
    cdef bint _overtaken, _time_is_next
    cdef readonly object backlog
    cdef readonly dict queues, ended, woken
    cdef readonly Py_ssize_t loaded
    cdef public set deferring, leaving

    cpdef load_committed(self, object infos, object now_ms)
    @cython.locals(count=Py_ssize_t, addresses=list, fast=tuple, queue=DestinationQueue)
    cpdef Py_ssize_t load_fast(self, list messages, object now_ms) except -1
    @cython.locals(address=str)
    cdef dict _grouped(self, object sender, list addresses, dict by_domain)
    @cython.locals(addresses=list, ordinals=list, jobs=list, queue=DestinationQueue, job=Job)
    cdef _take_in_fast(self, object origin, tuple fast, dict groups, object now_ms)
    @cython.locals(job=Job)
    cdef _end_fast(self, object message, list jobs)
    @cython.locals(recipient_count=Py_ssize_t, other=Job)
    cdef _release_fast(self, Job job)
    @cython.locals(item=Item, job=Job)
    cdef _expand(self, object message)
    cdef Item _item_for(self, Job job)
    @cython.locals(item=Item, job=Job)
    cpdef load(self, object info, object now_ms, bint noted=*)
    @cython.locals(item=Item, job=Job)
    cdef _take_in(self, object info, object now_ms, bint noted)
    @cython.locals(queue=DestinationQueue)
    cdef _arrange(self, Item item, object now_ms)
    @cython.locals(job=Job)
    cdef _place_each(self, Item item, list jobs, object now_ms)
    cdef DestinationQueue _queue_of(self, object info, object recipient)
    cpdef destination_of(self, object info, object recipient)
    cpdef DestinationQueue queue_at(self, object destination)
    cdef _place(self, Job job, object due_ms, object now_ms)
    cdef _make_ready(self, Job job)
    cpdef next_due_ms(self, object now_ms)
    @cython.locals(_=Py_ssize_t)
    cpdef promote_due(self, object now_ms)
    @cython.locals(moves_left=Py_ssize_t, job=Job, found=Job)
    cpdef Job take(self, DestinationQueue queue, object now_ms)
    cpdef reported(self, Job job, object outcome)
    cpdef bint answered(self, Job job, object outcome, bint counted) except -1
    @cython.locals(item=Item, job=Job)
    cdef _remove(self, object message)
    cdef _release(self, Job job)
    cdef _drop(self, Item item)
    cdef _drop_job(self, Job job)
    cpdef bint wants_search(self, object now_ms) except -1
    cdef list _searches(self, object now_ms)
