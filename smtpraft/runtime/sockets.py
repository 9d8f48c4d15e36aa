"""The descriptor of a transport, for the few writes that bypass it."""

import asyncio


def descriptor(transport: asyncio.BaseTransport) -> int:
    """Return the transport's descriptor, or -1 if direct writes are not possible (TLS, or not a socket)."""
    if transport.get_extra_info("ssl_object") is not None or transport.get_extra_info("sslcontext") is not None:
        return -1
    try:
        return int(transport.get_extra_info("socket").fileno())
    except AttributeError, OSError, TypeError:
        return -1
