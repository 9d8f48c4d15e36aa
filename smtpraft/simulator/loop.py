"""The event loop of one process, in virtual time, and its threads. What runs on it is asyncio's own: tasks, futures.

A callback runs at the end of the event that asked for it, as a real loop runs it in its next pass. When the process is
gone, so is all that waited.
"""

from __future__ import annotations

import asyncio
import contextlib
from asyncio import _set_running_loop as set_running_loop
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from concurrent.futures import Executor, Future
from typing import Any, ParamSpec, Protocol, TypeVar, cast

from smtpraft.simulator.internet import VirtualConnection, VirtualInternet, VirtualListener
from smtpraft.simulator.timeline import Timeline
from smtpraft.simulator.violation import Crash, Violation
from smtpraft.storage.simdisk import PowerCut

P = ParamSpec("P")
T = TypeVar("T")

ENDS = (Crash, PowerCut, Violation)
"""What ends a process, or the day, wherever it is raised."""


class LoopHost(Protocol):
    """What a loop needs of the machine that its process runs on."""

    timeline: Timeline

    @property
    def internet(self) -> VirtualInternet:
        """What is outside."""

    def monotonic_s(self) -> float:
        """Return its monotonic time."""

    def timeline_us(self, seconds: float) -> int:
        """Return how long the timeline takes for so many seconds of its own."""

    def read_latency_us(self) -> int:
        """Return how long a thread takes for a job."""

    def enter(self, loop: VirtualLoop, act: Callable[..., object], *arguments: object) -> None:
        """Do something on `loop`, if its process still runs."""


class Call:
    """One callback that is to run."""

    __slots__ = ("arguments", "callback")

    def __init__(self, callback: Callable[..., object], arguments: tuple[Any, ...]) -> None:
        self.callback: Callable[..., object] | None = callback
        self.arguments = arguments

    def cancel(self) -> None:
        """Do not run it."""
        self.callback = None
        self.arguments = ()

    def cancelled(self) -> bool:
        """True if it will not run."""
        return self.callback is None

    def run(self) -> None:
        """Run it."""
        if self.callback is not None:
            self.callback(*self.arguments)


class VirtualLoop:
    """As much of an event loop as a node uses."""

    def __init__(self, host: LoopHost, number: int = 0) -> None:
        self._host = host
        self.number = number
        """Of all processes of the day."""
        self._ready: deque[Call] = deque()
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._threads: dict[Executor | None, Threads] = {}
        self.connections: dict[VirtualConnection, None] = {}
        """With those outside."""
        self.introduce: Callable[[], object] = lambda: None
        """What the process says of itself to who hears it outside."""
        self.closed = False
        self.face = cast(asyncio.AbstractEventLoop, self)
        """As asyncio takes it."""
        self.put_off = False
        """What is ready now waits for the next event: by then more has come in."""

    def after_us(self, delay_us: int, act: Callable[..., object], *arguments: object) -> None:
        """Do something on this loop later, if the process still runs then."""
        self._host.timeline.after(delay_us, self._host.enter, self, act, *arguments)

    @property
    def now_us(self) -> int:
        """The moment, by the timeline."""
        return self._host.timeline.now

    def enter(self, act: Callable[..., object], *arguments: object) -> None:
        """Do something on this loop now, if the process runs; when it goes on, if it stands still."""
        self._host.enter(self, act, *arguments)

    def work(self) -> None:
        """Run what is ready, and what that makes ready."""
        ready = self._ready
        while ready:
            ready.popleft().run()

    def abandon(self) -> None:
        """The process is dead."""
        self.closed = True
        self._ready.clear()
        for connection in self.connections:
            connection.die()
        self.connections.clear()

    def forget(self) -> None:
        """Let go of tasks that will never end, so that nobody complains about them."""
        set_running_loop(self.face)  # What tidies up may begin something: that ends here, too.
        while self._tasks:
            task, _ = self._tasks.popitem()
            task._log_destroy_pending = False  # type: ignore[attr-defined]
            with contextlib.suppress(RuntimeError, BaseExceptionGroup):
                task.get_coro().close()

    # What asyncio and the node ask of a loop.

    def time(self) -> float:
        return self._host.monotonic_s()

    def call_soon(self, callback: Callable[..., object], *args: Any, context: object = None) -> Any:
        call = Call(callback, args)
        if not self.closed:
            self._ready.append(call)
        return call

    call_soon_threadsafe = call_soon

    def call_later(self, delay: float, callback: Callable[..., object], *args: Any, context: object = None) -> Any:
        call = Call(callback, args)
        if not self.closed:
            # Never at once what is to come later: who looks at the clock, and waits on, would do so for ever.
            self.after_us(max(self._host.timeline_us(delay), 1 if delay > 0 else 0), call.run)
        return call

    def call_at(self, when: float, callback: Callable[..., object], *args: Any, context: object = None) -> Any:
        return self.call_later(when - self.time(), callback, *args)

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self.face)

    def create_task(
        self, coro: Generator[Any, None, T] | Coroutine[Any, Any, T], *, name: str | None = None, **_: Any
    ) -> asyncio.Task[T]:
        task = asyncio.Task(coro, loop=self.face, name=name)
        self._tasks[task] = None
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[Any]) -> None:
        del self._tasks[task]
        if not task.cancelled() and isinstance(error := task.exception(), ENDS):
            raise error

    def run_in_executor(self, executor: Executor | None, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:
        if not isinstance(executor, Threads):  # a pool of the node's own, none of whose threads may run here
            threads = self._threads.get(executor)
            if threads is None:
                threads = self._threads[executor] = Threads(self, 1, self._host.read_latency_us)
            executor = threads
        return asyncio.wrap_future(executor.submit(func, *args), loop=self.face)

    async def create_server(
        self, protocol_factory: Callable[[], asyncio.BaseProtocol], host: str, port: int, **_: Any
    ) -> VirtualListener:
        return self._host.internet.listen(self, (host, port), protocol_factory)

    async def create_connection(
        self, protocol_factory: Callable[[], asyncio.BaseProtocol], host: str, port: int, **_: Any
    ) -> tuple[VirtualConnection, asyncio.BaseProtocol]:
        return await self._host.internet.connect(self, protocol_factory, (host, port))

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return self.closed

    def get_debug(self) -> bool:
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """A future that failed, and whom nobody asked: its client died."""


class Threads(Executor):
    """Threads of one process: each job takes a while, and then is done at once."""

    def __init__(self, loop: VirtualLoop, count: int, latency_us: Callable[[], int], late_us: int = 0) -> None:
        """`late_us`: the result of a job comes so long after the job has looked at the node."""
        self._late_us = late_us
        self._loop = loop
        self._latency_us = latency_us
        self._free_at = [0] * count

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Have it done, after what was submitted before if there is one thread."""
        future: Future[T] = Future()
        now = self._loop.now_us
        thread = min(range(len(self._free_at)), key=self._free_at.__getitem__)
        at = max(now, self._free_at[thread]) + self._latency_us()
        self._free_at[thread] = at

        def work() -> None:
            if not future.set_running_or_notify_cancel():
                return
            try:
                result = fn(*args, **kwargs)
            except ENDS:
                raise
            except Exception as error:
                future.set_exception(error)
            else:
                if self._late_us:
                    self._loop.after_us(self._late_us, future.set_result, result)
                else:
                    future.set_result(result)

        self._loop.after_us(at - now, work)
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Nothing is left to be stopped."""
