"""The child process that talks to the authority: `python -m smtpraft.acme.child DESCRIPTOR`.

It carries out one request of the node, as `messages.py` describes. It reads and writes none of the node's files.
"""

from __future__ import annotations

import contextlib
import resource
import signal
import socket
import ssl
import sys
from collections.abc import Callable, Iterator
from typing import Final

import msgspec

from smtpraft.acme.authority import Authority
from smtpraft.acme.failures import failure_of
from smtpraft.acme.messages import (
    ORDER_S,
    IssuedChain,
    OrderFailure,
    OrderProgress,
    OrderRequest,
    RenewalInfo,
    WindowRequest,
)
from smtpraft.acme.order import Order
from smtpraft.acme.renewal_info import ask_window
from smtpraft.keyfiles.pem import file_of

MEMORY_BYTES_MAX: Final = 512 * 1024 * 1024  # the library reads a response of any size
_FROM_NODE: Final = msgspec.json.Decoder(OrderRequest | WindowRequest)


def main(descriptor: int) -> None:
    """Carry out the request that the node sends over the socket `descriptor`."""
    signal.alarm(int(2 * ORDER_S))  # the node kills this process sooner, unless the node has died
    with contextlib.suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    with socket.socket(fileno=descriptor) as link, link.makefile("rb") as lines, contextlib.suppress(ConnectionError):

        def report(progress: OrderProgress) -> None:
            link.sendall(msgspec.json.encode(progress) + b"\n")
            if not lines.readline():
                raise SystemExit  # the node has ended

        if line := lines.readline():
            link.sendall(msgspec.json.encode(carry_out(_FROM_NODE.decode(line), report)) + b"\n")


def carry_out(
    request: OrderRequest | WindowRequest, report: Callable[[OrderProgress], None]
) -> IssuedChain | RenewalInfo | OrderFailure:
    """Return the result of `request`. Blocks."""
    with _roots_path(request.authorities) as roots:
        try:
            if isinstance(request, OrderRequest):
                return Order(request, roots, report).run()
            return ask_window(Authority(request.directory, roots), request.chain)
        except Exception as error:  # the library reports a bad connection or response with errors of many types
            return failure_of(error, request.directory)


@contextlib.contextmanager
def _roots_path(authorities: str) -> Iterator[str]:
    """Yield the path of the root certificates to trust, or "" for those of certifi if the system has none."""
    if not authorities:
        system = ssl.get_default_verify_paths()
        yield system.cafile or system.capath or ""
        return
    with file_of(authorities.encode()) as path:
        yield path


if __name__ == "__main__":
    main(int(sys.argv[1]))
