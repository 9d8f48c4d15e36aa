"""Counts the calls and bytecodes of each function in this process. Python loads it if its folder is on PYTHONPATH.

Counting begins with the signal `START`, and goes on in forked children. Each process keeps its counts in a file of the
folder `$STEPS_FOLDER`, so reading them does not disturb it. The probe has no thread, socket or open file.

    Record, in the machine's byte order: calls i64 | bytecodes i64 | name, padded with zeros to 240 bytes

A name is `FILE:FUNCTION`, and may have several records. A coroutine or generator counts a call each time it goes on.
Libraries and `runtime/` count for the nearest function of the product on the stack. If the event loop or a thread has
called them, they count for the outermost of their own functions. Compiled modules have no calls or bytecodes.
"""

import itertools
import mmap
import os
import signal
import struct
import sys
from types import CodeType, FrameType
from typing import Final

FOLDER_VARIABLE: Final = "STEPS_FOLDER"
START: Final = signal.SIGRTMIN + 7
RECORD: Final = struct.Struct("qq240s")
RECORDS_MAX: Final = 8192

_TOOL: Final = 4  # no debugger, profiler or coverage tool has this number
_CALLS, _BYTECODES = 0, 1
_MAIN_LOOPS: Final = ("/asyncio/runners.py", "/threading.py", "/concurrent/futures/thread.py", "/sandbox/child.py")
"""These run work for others, so the search for a caller ends there."""


class _Function:
    """What the probe knows of a code object."""

    __slots__ = ("code", "counts", "is_main_loop", "is_product", "name")

    def __init__(self, code: CodeType) -> None:
        self.code = code  # keeps its id from being reused
        _, in_package, file = code.co_filename.rpartition("/smtpraft/")
        is_ours = bool(in_package) and "/lib/python" not in file  # a clone may have the package's name, and a .venv
        self.name = f"{file if is_ours else 'library/' + '/'.join(file.split('/')[-2:])}:{code.co_qualname}"
        self.is_product = is_ours and not file.startswith("runtime/")
        self.is_main_loop = code.co_filename.endswith(_MAIN_LOOPS)
        self.counts: memoryview | None = None


class _Probe:
    """The counts of this process."""

    def __init__(self, folder: str) -> None:
        self._folder = folder
        signal.signal(START, self._start)
        self._open()  # last, because a process that has a file may get the signal
        os.register_at_fork(after_in_child=self._open)

    def _open(self) -> None:
        with open(f"{self._folder}/{os.getpid()}", "w+b") as file:
            file.truncate(RECORDS_MAX * RECORD.size)
            self._records = memoryview(mmap.mmap(file.fileno(), 0, trackfd=False))
        self._offsets = itertools.count(0, RECORD.size)
        self._functions: dict[int, _Function] = {}
        self._running: CodeType | None = None

    def _start(self, *_: object) -> None:
        monitoring, events = sys.monitoring, sys.monitoring.events
        if monitoring.get_tool(_TOOL) is None:
            monitoring.use_tool_id(_TOOL, "steps")
            monitoring.register_callback(_TOOL, events.PY_START, self._count_call)
            monitoring.register_callback(_TOOL, events.PY_RESUME, self._count_call)
            monitoring.register_callback(_TOOL, events.INSTRUCTION, self._count_bytecode)
            monitoring.set_events(_TOOL, events.PY_START | events.PY_RESUME | events.INSTRUCTION)

    def _count_call(self, code: CodeType, _: int) -> None:
        self._running, self._counts = code, self._counts_for(sys._getframe(1))
        self._counts[_CALLS] += 1

    def _count_bytecode(self, code: CodeType, _: int) -> None:
        if code is not self._running:
            self._running, self._counts = code, self._counts_for(sys._getframe(1))
        self._counts[_BYTECODES] += 1

    def _counts_for(self, frame: FrameType) -> memoryview:
        owner = self._function_of(frame.f_code)
        while not (owner.is_product or owner.is_main_loop) and (below := frame.f_back) is not None:
            caller = self._function_of(below.f_code)
            if caller.is_main_loop:
                break
            owner, frame = caller, below
        if owner.counts is None:
            offset = next(self._offsets)
            RECORD.pack_into(self._records, offset, 0, 0, owner.name.encode())
            owner.counts = self._records[offset : offset + RECORD.size].cast("q")
        return owner.counts

    def _function_of(self, code: CodeType) -> _Function:
        """The key is an id, because hashing a code object reads all of it."""
        return self._functions.get(id(code)) or self._functions.setdefault(id(code), _Function(code))


if __name__ == "sitecustomize" and FOLDER_VARIABLE in os.environ:
    _Probe(os.environ[FOLDER_VARIABLE])
