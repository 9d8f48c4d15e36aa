"""The mixed-mail suite: how long other mail waits while one login sends bulk mail, beside Postfix.

__main__    the command: gives each run namespaces of its own, and collects the figures
run         one load on one newly started system
loads       the bulk loads, their messages, and the urgent mail of the same login
internet    the servers of their domains: fast, slow in several ways, dead or silent
traffic     sends the load, the other mail and the urgent mail
tally       compares what arrived with what was sent
machines    limits and watches the memory, and restarts killed nodes
tables      the figures as tables

The systems, the name server and the servers of the other mail are those of `realmail`.
"""
