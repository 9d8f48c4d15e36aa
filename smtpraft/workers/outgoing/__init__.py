"""Delivery's network I/O in the worker processes (`smtp.workers`). The node decides, and the workers speak.

    node                                                  worker
    Schedule, limits, outages, blame, sites, caches
    `sessions`   SmtpCourier, on stand-ins of sessions     `service`   SmtpConnection, TLS, DNS queries
                 │                                        `transactions`  those of one session, in order
    `links`      └──────────────── `calls` ───────────────┘
    `permits`    the lease and the messages that may be completed, in shared memory

The node reads and converts texts. A worker asks for a long text piece by piece, as fast as its server takes them.

A worker has no state that the node depends on, so any worker can serve any destination, and its death loses nothing.

Before a final dot, a worker checks that its node is alive, and reads three facts from shared memory: when the lease
expires; by when the node must hear from a majority again, and see its results committed; and whether the node has
cancelled the attempt. A node that loses its lease or its majority updates them at once. At shutdown, it cancels all
attempts and stops its workers before it gives up its mail.
"""
