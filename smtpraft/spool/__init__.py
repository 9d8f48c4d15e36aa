"""The replicated mail queue: commands, the SQLite state machine, message bodies, and a typed client.

`SpoolMachine` is the state machine that a `cluster.Node` runs. All other code uses the queue through `SpoolClient`,
with the types in `smtpraft.spool.types`.
"""
