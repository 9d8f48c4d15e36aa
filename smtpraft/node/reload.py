"""SIGHUP: the settings are read again, what can change in a running node does, and the rest is said.

A file that cannot be used changes nothing. What has begun ends as it began: a session keeps the settings that it was
greeted under. Files are read and checked on a thread, one reload at a time.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final, TypeVar, TypeVarTuple

import msgspec

from smtpraft.config import SETTINGS, Config

log = logging.getLogger("smtpraft.cli.reload")

_T = TypeVar("_T")
_Arguments = TypeVarTuple("_Arguments")

SWITCH_S: Final = 0.0001


@dataclass(frozen=True, slots=True)
class Change:
    """What is different in a configuration, by name, and the one that is in force once the live part is taken over."""

    live: tuple[str, ...]
    waiting: tuple[str, ...]
    merged: Config


def compare(running: Config, wanted: Config) -> Change:
    """Return how `wanted` differs from `running`."""
    before: dict[str, dict[str, object]] = msgspec.to_builtins(running)
    after: dict[str, dict[str, object]] = msgspec.to_builtins(wanted)
    changed = [
        f"{section}.{key}"
        for section, settings in after.items()
        for key, value in settings.items()
        if before[section][key] != value
    ]
    live = tuple(name for name in changed if SETTINGS[name].reloadable)
    for name in live:
        section, _, key = name.partition(".")
        before[section][key] = after[section][key]
    return Change(live, tuple(name for name in changed if name not in live), msgspec.convert(before, Config))


class Reloads:
    """Runs reloads one after the other. All requests that arrive during one are served by a single next one."""

    def __init__(self) -> None:
        self._wanted = asyncio.Event()

    @property
    def is_wanted(self) -> bool:
        """True if another reload will follow."""
        return self._wanted.is_set()

    def request(self) -> None:
        """Have a reload begin after this call."""
        self._wanted.set()

    async def serve(self, reload: Callable[[], Awaitable[None]]) -> None:
        """Run for ever."""
        while True:
            await self._wanted.wait()
            self._wanted.clear()
            await reload()


async def off_the_loop(work: Callable[[*_Arguments], _T], *arguments: *_Arguments) -> _T:
    """Run Python code that may compute for a second on a thread, without starving the loop.

    The loop releases the interpreter lock at every system call, and by default waits 5 ms to get it back from a busy
    thread: a pass that writes to a hundred clients would take half a second. So that interval is short meanwhile.
    """
    before_s = sys.getswitchinterval()
    if before_s < 2 * SWITCH_S:  # another call has shortened it, and will restore it
        return await asyncio.to_thread(work, *arguments)
    sys.setswitchinterval(SWITCH_S)
    try:
        return await asyncio.to_thread(work, *arguments)
    finally:
        sys.setswitchinterval(before_s)
