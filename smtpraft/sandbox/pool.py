"""The node's side of the sandbox: runs a step in a child process, and says if the step failed.

A step is a module-level function `step(argument, blocks) -> blocks`. It has failed if it raised an exception, exceeded
its limits (see `child`) or ended its process, twice in a row. One failure proves nothing: an operator or the kernel may
have killed the child. If no child can be started the caller waits, for that says nothing about the step.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import pickle
import signal
import socket
import sys
import threading
from collections.abc import Callable, Iterable, Sequence
from typing import Final, Protocol, TypeVar

from smtpraft._version import __version__
from smtpraft.errors import SmtpRaftError
from smtpraft.sandbox.child import BLOCK_BYTES_MAX, LENGTH, serve_forks

log = logging.getLogger(__name__)

CHILDREN_MAX: Final = 8
QUICK_CHILDREN: Final = 2
SLOW_S: Final = 0.05
"""`QUICK_CHILDREN` steps run at a time. One that takes longer than this no longer counts, so it delays no other."""
START_AGAIN_S: Final = 1.0

_T = TypeVar("_T")
Step = Callable[[_T, Sequence[bytes]], Iterable[bytes]]


class StepFailed(SmtpRaftError):
    """A step cannot be completed on this input. The text is one line for an operator; `details` may be a traceback."""

    def __init__(self, reason: str, details: str = "") -> None:
        super().__init__(reason)
        self.details = details


class Sandbox(Protocol):
    """Runs steps."""

    @property
    def isolates(self) -> bool:
        """True if a step that crashes or never ends cannot harm the caller's process."""

    async def run(self, step: Step[_T], argument: _T, blocks: Sequence[bytes]) -> list[bytes]:
        """Return the bytes of `step(argument, blocks)`, in blocks that may be cut differently.

        Raises:
            StepFailed: the step raised an exception, crashed or exceeded its limits.
        """


class InProcess:
    """A `Sandbox` that runs steps on the caller's loop, for programs that cannot have child processes."""

    isolates: Final = False

    async def run(self, step: Step[_T], argument: _T, blocks: Sequence[bytes]) -> list[bytes]:
        try:
            return list(step(argument, blocks))
        except Exception as error:
            raise StepFailed(f"{step.__name__} raised {type(error).__name__}", repr(error)) from error


class ForkServer:
    """The process that forks the children. It is started when the first child is needed, and again if it has ended."""

    def __init__(self) -> None:
        self._control: socket.socket | None = None
        self._pid = 0

    def fork_early(self) -> None:
        """Start it as a copy of this process, which is much quicker than a new interpreter.

        Call this before secrets are read. It does nothing if there are threads: a copy could inherit a held lock.
        """
        if threading.active_count() > 1:
            return
        ours, theirs = socket.socketpair()
        with theirs:
            try:
                self._pid = os.fork()
            except OSError:
                ours.close()
                return
            if not self._pid:
                ours.close()
                serve_forks(theirs)
        self._control = ours

    def request_child(self, data: socket.socket, status: socket.socket) -> None:
        """Ask for a child that serves on `data`; its exit status is written to `status`.

        Raises:
            OSError: the request cannot be made now.
        """
        descriptors = [data.fileno(), status.fileno()]
        if self._control is not None:
            with contextlib.suppress(ConnectionError):
                socket.send_fds(self._control, [b"."], descriptors, socket.MSG_DONTWAIT)
                return
            self.close()
        socket.send_fds(self._spawn(), [b"."], descriptors, socket.MSG_DONTWAIT)

    def _spawn(self) -> socket.socket:
        ours, theirs = socket.socketpair()
        program = "import sys; from smtpraft.sandbox.child import main; main(sys.argv[1])"
        with theirs, contextlib.ExitStack() as undo:
            undo.callback(ours.close)
            self._pid = os.posix_spawn(
                sys.executable,
                [sys.executable, "-P", "-c", program, __version__],
                os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
                file_actions=[(os.POSIX_SPAWN_DUP2, theirs.fileno(), 0)],
            )
            undo.pop_all()
        self._control = ours
        return ours

    def close(self) -> None:
        """End the process and its children."""
        if self._control is not None:
            self._control.close()
            self._control = None
            with contextlib.suppress(ChildProcessError, ProcessLookupError):
                os.kill(self._pid, signal.SIGCONT)
                os.waitpid(self._pid, 0)


class ProcessSandbox:
    """A `Sandbox` of child processes."""

    isolates: Final = True

    def __init__(self, server: ForkServer) -> None:
        self._server = server
        self._idle: list[_Child] = []
        self._quick = asyncio.Semaphore(QUICK_CHILDREN)
        self._all = asyncio.Semaphore(CHILDREN_MAX)

    async def run(self, step: Step[_T], argument: _T, blocks: Sequence[bytes]) -> list[bytes]:
        request = [pickle.dumps((step, argument)), *blocks]
        await self._quick.acquire()
        with contextlib.ExitStack() as quick_place:
            quick_place.callback(self._quick.release)
            async with self._all:
                quick_place.callback(asyncio.get_running_loop().call_later(SLOW_S, quick_place.close).cancel)
                with contextlib.suppress(StepFailed):
                    return await self._run_in(self._idle.pop() if self._idle else await self._new_child(), request)
                try:
                    return await self._run_in(await self._new_child(), request)
                except StepFailed as error:
                    raise StepFailed(f"{step.__name__} {error}", error.details) from None

    async def _run_in(self, child: _Child, request: list[bytes]) -> list[bytes]:
        try:
            result = await child.call(request)
        except BaseException:
            child.close()
            raise
        if len(self._idle) < QUICK_CHILDREN:
            self._idle.append(child)
        else:
            child.close()
        return result

    async def _new_child(self) -> _Child:
        while True:
            try:
                return await _Child.start(self._server)
            except (OSError, EOFError) as error:
                log.error("no child process can be started, so some mail waits error=%r", error)
                await asyncio.sleep(START_AGAIN_S)

    def close(self) -> None:
        """End all processes. No step may be running."""
        while self._idle:
            self._idle.pop().close()
        self._server.close()


class _Child:
    """The connection to one child."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, status: socket.socket) -> None:
        self._reader = reader
        self._writer = writer
        self._status = status

    @classmethod
    async def start(cls, server: ForkServer) -> _Child:
        """Return a child that is ready for a request. Raises OSError or EOFError if none could be started."""
        with contextlib.ExitStack() as undo:
            data, their_data = map(undo.enter_context, socket.socketpair())
            status, their_status = map(undo.enter_context, socket.socketpair())
            with their_data, their_status:
                server.request_child(their_data, their_status)
            status.setblocking(False)
            child = cls(*await asyncio.open_unix_connection(sock=data, limit=BLOCK_BYTES_MAX), status)
            undo.callback(child.close)
            await child._read_frame()
            undo.pop_all()
            return child

    async def call(self, request: list[bytes]) -> list[bytes]:
        """Send a request and return its result. Raises StepFailed."""
        writer = self._writer
        try:
            if writer.is_closing():
                raise EOFError
            head = LENGTH.pack(len(request))
            for block in request:
                writer.writelines((head, LENGTH.pack(len(block)), block))
                head = b""
                await writer.drain()
            failure, *result = await self._read_frame()
        except (OSError, EOFError):
            raise StepFailed(_ending(await asyncio.get_running_loop().sock_recv(self._status, 16))) from None
        if failure:
            details = failure.decode(errors="replace")
            raise StepFailed("ran out of memory" if details.endswith("MemoryError\n") else "raised an error", details)
        return result

    async def _read_frame(self) -> list[bytes]:
        return [await self._reader.readexactly(await self._read_length()) for _ in range(await self._read_length())]

    async def _read_length(self) -> int:
        return int.from_bytes(await self._reader.readexactly(LENGTH.size))

    def close(self) -> None:
        """Disconnect. The child exits when it notices, at the latest when its step has used up its time."""
        self._writer.transport.abort()
        self._status.close()


def _ending(status: bytes) -> str:
    """Describe how a child ended, from the exit status that the fork server reported."""
    code = int(status or 0)
    if -code in (signal.SIGPROF, signal.SIGALRM):
        return "exceeded its time limit"
    return f"ended its process with {f'signal {-code}' if code < 0 else f'status {code}'}"
