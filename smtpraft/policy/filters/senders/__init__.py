"""The built-in filters that ask DNS about strangers.

blocklists  refuses clients that a DNS block list names
domains     refuses senders whose domain cannot receive mail
checks      runs SPF, DKIM and DMARC for a message; it never refuses
authors     finds the domains that a reader could take for the author's
dmarc       finds the policy of the author's domain, and checks alignment
results     the `Authentication-Results:` field
forged      removes incoming fields that claim to be ours
section     cuts a header of any size into pieces
lookups     DNS lookups with a deadline

`blocklists` and `domains` run in the filter process, and `checks` in the session's.
"""
