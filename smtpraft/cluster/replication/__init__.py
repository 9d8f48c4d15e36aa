"""The driver, which connects the consensus core to the disk, the network and the state machine.

A busy leader can miss ticks. To compensate, it sends extra heartbeats whenever its timer fires a whole tick late.
Otherwise the followers would lose their leases and be declared down. Within a long pass of the loop, it also sends
overdue heartbeats, for up to one election timeout. These carry no commit index, and grant followers no lease.

An idle follower sleeps only until the next heartbeat is overdue, or it could not tell a silent leader from its own
stall.
"""
