"""Sends TCP acknowledgements at once, for a peer whose next small packet waits for one (Nagle's algorithm)."""

import contextlib
import socket


def acknowledge(connection: socket.socket | None) -> None:
    """Acknowledge what has arrived, and what arrives before our next write. Linux would wait 40 ms for that write.

    Does nothing on other systems, or if the connection is closed or is not TCP.
    """
    if connection is not None and hasattr(socket, "TCP_QUICKACK"):
        with contextlib.suppress(OSError):
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
