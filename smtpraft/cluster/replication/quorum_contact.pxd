# Cython types for quorum_contact.py. The pure-Python implementation does not use this file.

from smtpraft.cluster.commands.proposals cimport Proposals
from smtpraft.cluster.network.heartbeats cimport Heartbeats
from smtpraft.consensus.rawnode cimport RawNode


cdef class Contact:
    cdef public object _clock
    cdef public RawNode _core
    cdef public Heartbeats _heartbeats
    cdef public Proposals _proposals
    cdef public double _window_s
    cdef public double _fresh_s
    cdef public double _read_lease_s
    cdef public double _silent_s
    cdef public double _leader_gone_at
    cdef public object _lost_leader
    cdef public unsigned long long _lost_term
    cdef public str _lost_why
    cdef public unsigned long long leader_started_index

    cpdef double silence_s(self) except? -1
