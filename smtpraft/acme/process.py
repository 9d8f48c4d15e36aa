"""Runs each order, and each request for renewal information, in a child process.

The ACME library blocks, and importing it takes a quarter of a second and 11 MB. In a process of its own it cannot hold
the node's interpreter lock, an order that hangs can be killed, and the memory is returned afterwards.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable, Mapping
from typing import Final, TypeVar

import msgspec

from smtpraft.acme.messages import (
    LINE_BYTES_MAX,
    ORDER_S,
    FailureKind,
    IssuedChain,
    OrderFailure,
    OrderProgress,
    OrderRequest,
    RenewalInfo,
    WindowRequest,
)

_FROM_CHILD: Final = msgspec.json.Decoder(OrderProgress | IssuedChain | RenewalInfo | OrderFailure)
_Result = TypeVar("_Result", IssuedChain, RenewalInfo)

Report = Callable[[OrderProgress], Awaitable[None]]


async def run_order(environ: Mapping[str, str], request: OrderRequest, report: Report) -> IssuedChain | OrderFailure:
    """Order a certificate. `report` gets each message on the way; the order goes on when it returns."""
    return await _run(environ, request, IssuedChain, report)


async def ask_window(environ: Mapping[str, str], request: WindowRequest) -> RenewalInfo | OrderFailure:
    """Ask for the renewal information of a certificate."""
    return await _run(environ, request, RenewalInfo)


async def _run(
    environ: Mapping[str, str],
    request: OrderRequest | WindowRequest,
    result: type[_Result],
    report: Report | None = None,
) -> _Result | OrderFailure:
    try:
        async with asyncio.timeout(ORDER_S), contextlib.AsyncExitStack() as stack:
            ours, theirs = socket.socketpair()
            stack.enter_context(ours)
            with theirs:
                child = _spawn(theirs, environ)
            stack.push_async_callback(_end, child)
            reader, writer = await asyncio.open_unix_connection(sock=ours.dup(), limit=LINE_BYTES_MAX)
            stack.callback(writer.transport.abort)
            writer.write(msgspec.json.encode(request) + b"\n")
            while line := await reader.readline():
                message = _FROM_CHILD.decode(line)
                if isinstance(message, (result, OrderFailure)):
                    return message
                if report is not None:
                    await report(message)
                writer.write(b"\n")
            reason = "it ended without a result"
    except TimeoutError:
        problem = f"{request.directory} did not complete the order in {ORDER_S:.0f} s; see the authority's status page"
        return OrderFailure(FailureKind.REFUSED, problem)
    except (OSError, ValueError, msgspec.DecodeError) as error:  # ValueError: a line is too long
        reason = str(error)
    return OrderFailure(FailureKind.REFUSED, f"the process of the order failed: {reason}; see the node's stderr")


def _spawn(link: socket.socket, environ: Mapping[str, str]) -> subprocess.Popen[bytes]:
    """Blocks for about a millisecond. The event loops' own `subprocess_exec` may copy the node's page tables."""
    return subprocess.Popen(
        [sys.executable, "-P", "-m", "smtpraft.acme.child", str(link.fileno())],
        env={**environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
        stdin=subprocess.DEVNULL,
        pass_fds=[link.fileno()],
        process_group=0,
    )


async def _end(child: subprocess.Popen[bytes]) -> None:
    child.kill()
    await asyncio.to_thread(child.wait)
