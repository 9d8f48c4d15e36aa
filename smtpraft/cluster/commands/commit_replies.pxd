# Cython types for commit_replies.py. The pure-Python implementation does not use this file.

import cython

from smtpraft.cluster.commands.proposals cimport Proposals


cdef class CommitReplies:
    cdef public object _node
    cdef public Proposals _proposals
    cdef public dict _ended
    cdef public unsigned long long _reopened_at
    cdef public unsigned long long _blind_until
    cdef public unsigned long long _seen_index
    cdef public unsigned long long _urgent_index

    cpdef look(self, object log, unsigned long long commit_index)
    cpdef bint urgent(self, unsigned long long first) except -1
    @cython.locals(proposals=Proposals, counts=bint, more=bint)
    cpdef bint committed(self, object spans) except -1
    cdef bint _counts(self, object session) except -1
