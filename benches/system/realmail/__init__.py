"""The real-mail suite: realistic sizes, TLS, logins, lookups, signatures and delivery, beside Postfix.

suite       starts `rounds` in namespaces of its own, and takes over its figures
rounds      runs each workload against each system in turn
model       runs three of them on larger machines, in slow motion
slowdown    slows processes and their clocks down
workloads   the patterns of mail, and their messages
clients     send them
systems     three smtpraft nodes; Postfix with opendkim and Dovecot's auth service
network     the addresses, DNS and keys
receiver    the servers that the mail is delivered to, and the accounting of what they got
"""
