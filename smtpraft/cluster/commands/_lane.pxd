from smtpraft.cluster.commands.lane cimport Lane, LaneProposal, observe

cdef enum:
    COMMAND_BYTES = 25
