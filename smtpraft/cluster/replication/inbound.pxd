# Cython types for inbound.py. The pure-Python implementation does not use this file.

import cython

from smtpraft.cluster.commands.forwarding cimport Proposing
from smtpraft.cluster.network.heartbeats cimport Heartbeats
from smtpraft.cluster.network.outbound cimport Outbound
from smtpraft.consensus.messages cimport Message
from smtpraft.consensus.rawnode cimport RawNode


cdef class Inbound:
    cdef public RawNode _core
    cdef public object _membership
    cdef public object _admission
    cdef public Heartbeats _heartbeats
    cdef public object _snapshots
    cdef public Proposing _proposing
    cdef public Outbound _outbound
    cdef public object _step
    cdef public object _clock
    cdef public object round

    @cython.locals(core=RawNode, heartbeats=Heartbeats, message=Message)
    cpdef receive(self, object peer, list frames)
