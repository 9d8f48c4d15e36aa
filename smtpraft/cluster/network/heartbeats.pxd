# Cython types for heartbeats.py. The pure-Python implementation does not use this file.

from smtpraft.cluster.network.lease cimport HeldLease, LeaseGranter
from smtpraft.consensus.messages cimport Message


cdef class Heartbeats:
    cdef public object _me
    cdef public dict _contact_at
    cdef public double _quorum_contact_s
    cdef public list _voter_sets
    cdef public double _grant_window_s
    cdef public object on_digest
    cdef public HeldLease holder
    cdef public LeaseGranter granter
    cdef public dict _sessions
    cdef public Py_ssize_t sessions_ended
    cdef public Py_ssize_t unsent
    cdef public dict round_trips
    cdef public object digest
    cdef public unsigned long long retain_index
    cdef public dict disk_lag_ms
    cdef public set short_of_room
    cdef public frozenset stalled
    cdef public frozenset unfit
    cdef public dict applied
    cdef public dict round_trip_s
    cdef public set near
    cdef public bint majority_is_near
    cdef public dict _sent_us
    cdef public unsigned long long accepted_term
    cdef public double leader_contact_at
    cdef public dict heard_as_leader_at

    cpdef leader_heard(self, object leader, double now)
    cpdef double quorum_contact_at(self, double now) except? -1
    cdef _contact(self)
    cpdef encode(self, Message message, double now, object retain_index, bint may_grant)
    cpdef encode_response(self, Message message, double now, object applied_index, object disk)
    cpdef Message decode_response(self, object sender, object head, object term, double now)
