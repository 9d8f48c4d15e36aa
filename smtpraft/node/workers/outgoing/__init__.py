"""Delivery's network I/O in the worker processes (`smtp.workers`). The node decides, and the workers speak.

    node                                                  worker
    Schedule, limits, outages, blame, sites, caches
    `sessions`   SmtpCourier, on stand-ins of sessions     `service`   SmtpConnection, TLS, conversion, DNS queries
                 │                                        `fastpath`  Pipeline
    `links`      └──────────────── `calls` ───────────────┘
    `permits`    the lease and the messages that may be completed, in shared memory

A worker has no state that the node depends on, so any worker can serve any destination, and its death loses nothing.
"""
