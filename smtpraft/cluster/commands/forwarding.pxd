# Cython types for forwarding.py. The pure-Python implementation does not use this file.

import cython

from smtpraft.cluster.commands.proposals cimport Proposals
from smtpraft.cluster.network.heartbeats cimport Heartbeats
from smtpraft.cluster.network.outbound cimport Outbound
from smtpraft.consensus.messages cimport Message, new_message
from smtpraft.consensus.rawnode cimport RawNode


cdef class ProposalBatcher:
    cdef public RawNode _core
    cdef public Proposals _proposals
    cdef public Heartbeats _heartbeats
    cdef public Outbound _outbound
    cdef public object _connected
    cdef public object _clock
    cdef public double _contact_window_s
    cdef public list _forwarded
    cdef public Py_ssize_t _held_bytes
    cdef public bint has_more
    cdef public bint _refused
    cdef public double _gather_until
    cdef public dict _senders

    @cython.locals(core=RawNode)
    cpdef bint gathers(self) except -1
    cpdef bint has_gathered(self) except -1
    cpdef forwarded(self, object sender, object payloads)
    cpdef turn(self, double leader_since)
    @cython.locals(core=RawNode, now=double, fresh=bint)
    cdef bint _lead(self, double leader_since) except -1
    @cython.locals(core=RawNode, now=double, message=Message)
    cdef _follow(self)
