"""SMTP in separate processes (`smtp.workers`): the workers, their supervisor, and the protocol between them.

Workers run incoming and outgoing sessions with their TLS, logins at relays, DKIM signing, and the DNS queries and
MTA-STS requests of `mx:` routes. The main process keeps the Raft log, the queue, scheduling, limits, outages, the
choice of servers, the caches of DNS and MTA-STS, Maildirs, conversions, notifications, users' logins, recipient
lookups, and DNS lookups of a route's host.

Outgoing connections are spread over the workers, even if every connection goes to the same relay or mail store. A
worker caches successful checks of logins, senders and recipients for up to five minutes. A change to accounts, aliases
or settings empties that cache at once. `/metrics` sums the workers' counters, and `/v1/status` lists the workers under
`smtp_workers`.

A worker passes each message to its node before the `250`. The kernel kills a worker that holds the GIL for 40 s of
processor time.
"""
