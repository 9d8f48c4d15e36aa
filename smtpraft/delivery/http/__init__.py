"""Routes to a program, `http://` and `https://`: each message is posted as it is.

    couriers.http ──▶ request ──▶ connection ──▶ the program ──▶ answers ──▶ the result, as an SMTP reply

The courier and the connection extend those of SMTP. So a program has the same lookups, TLS, limits and probes as a mail
server, and a request's last byte is written by the code that writes a final dot. A general HTTP client could not keep
that promise, because it buffers what it is given.

The node's own process sends the requests, also with `smtp.workers`.
"""
