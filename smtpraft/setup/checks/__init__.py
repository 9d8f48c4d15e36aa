"""The checks of a machine and its surroundings, for `smtpraft check setup`, `init` and `join`.

unit          the files that a node under smtpraft@.service cannot read
records       DNS
ports         the ports on which the nodes receive
servers       the servers that a node sends to: mail stores, relays, other domains' mail servers
envelopes     the senders and recipients that these are tried with, and what their replies mean
logins        Dovecot's authentication servers
filters       milters, handlers and block lists
remaining     what still keeps senders and mail programs from using a new node
"""
