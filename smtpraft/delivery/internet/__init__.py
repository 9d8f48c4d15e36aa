"""Delivery to the mail servers that DNS names for a domain (`mx:` routes).

mx             the MX hosts of a domain, or the reason why it has none
reserved       private addresses, which untrusted DNS must not make us connect to
mtasts_policy  MTA-STS policies; `mtasts_fetch` downloads them, `mtasts_cache` caches and renews them, and
               `mtasts_store` stores them in the cluster
tls_policy     the TLS requirements for one host: DANE, MTA-STS or none
network        the interface to lookups and sessions that run in other processes
servers        the servers of one domain, looked up one by one
"""
