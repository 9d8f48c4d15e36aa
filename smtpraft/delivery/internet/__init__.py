"""Mail to servers that DNS names.

resolver    answers from DNS, cached; `nameservers` asks for them, `message` has the wire format
exchangers  where a domain's mail goes: the table of outcomes
reserved    addresses that a stranger's DNS must not make us dial
policy      what a domain asks of TLS at its hosts (MTA-STS); `policy_fetch` has the request, `policies` caches and
            renews them, `policy_records` stores them in the cluster
demands     what TLS one host must show: DANE, MTA-STS or nothing
servers     the servers of one domain, looked up one by one
sites       connection limits, shared by domains with the same hosts
cache       a cache that is bounded in bytes
"""
