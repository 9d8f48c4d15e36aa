# Cython types for step.py. The pure-Python implementation does not use this file.

import cython

from smtpraft.consensus cimport follower, leader
from smtpraft.consensus.messages cimport Message
from smtpraft.consensus.raft cimport Raft

# Constants as C variables, which Python cannot import from here. Otherwise each use is a lookup in the module's dict.
cdef object APP, APP_RESP, HEARTBEAT, PRE_VOTE, PRE_VOTE_RESP, SNAP, VOTE, FOLLOWER, LEADER

cpdef tick(Raft raft)
cpdef step(Raft raft, Message message)
cdef bint _step_higher(Raft raft, Message message) except -1
cdef _step_lower(Raft raft, Message message)
cpdef stored(Raft raft, Message message)
@cython.locals(payload_bytes="long long")
cpdef applied(Raft raft, unsigned long long index)
cdef _applied_more(Raft raft)
