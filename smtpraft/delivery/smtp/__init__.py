"""The SMTP and LMTP client, from resolving a host name to the replies after the final dot.

    channel        the bytes of a connection, and the parser of SMTP's replies
    connection     connecting, TLS, waiting, and the rules for a message's last bytes; HTTP uses it too
    session        greeting, EHLO, STARTTLS and login
    transaction    the commands for one message, their order, and what each reply means; no I/O
    client         runs transactions over a session, in the node or in a worker

The other modules choose the server, and hold what is known about it.
"""
