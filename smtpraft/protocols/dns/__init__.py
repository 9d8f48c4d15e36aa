"""DNS lookups, for delivery, the sender checks and `smtpraft dns`.

resolver     cached answers; a failure is never taken for a negative answer
nameservers  finds the name servers and sends them the queries
message      the wire format
spf          evaluates SPF records
spfrecord    their syntax and macros
"""
