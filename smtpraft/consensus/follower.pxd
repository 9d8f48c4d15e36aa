# Cython types for the hot functions of follower.py. The pure-Python implementation does not use this file.

import cython

from smtpraft.consensus.messages cimport Message
from smtpraft.consensus.raft cimport Raft
from smtpraft.consensus.raftlog cimport RaftLog

# Constants as C variables, which Python cannot import from here. Otherwise each use is a lookup in the module's dict.
cdef object APP_RESP, HEARTBEAT_RESP, NO_NODE

cpdef on_append(Raft raft, Message message)
@cython.locals(raftlog=RaftLog, prev="unsigned long long", last="unsigned long long", old_commit_index="unsigned long long")
cpdef handle_append(Raft raft, Message message)
@cython.locals(raftlog=RaftLog, first="unsigned long long")
cdef unsigned long long _store(Raft raft, Message message) except? 0
cdef _append_block(Raft raft, object block, unsigned long long first)
cpdef _on_heartbeat(Raft raft, Message message)
cpdef handle_heartbeat(Raft raft, Message message)
@cython.locals(raftlog=RaftLog, index="unsigned long long")
cpdef commit_synced(Raft raft)
