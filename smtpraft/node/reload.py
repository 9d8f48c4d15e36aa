"""Reloading the configuration on SIGHUP: compares the old with the new settings, and runs one reload at a time.

Settings marked `RELOADABLE` take effect, and changes to the others are logged as needing a restart. An invalid file
changes nothing. An open SMTP session keeps the settings that it started with.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import msgspec

from smtpraft.config import SETTINGS, Config

log = logging.getLogger("smtpraft.cli.reload")


@dataclass(frozen=True, slots=True)
class Change:
    """The difference between two configurations.

    `live` names the changed settings that are reloadable, and `waiting` those that need a restart. `merged` is the
    running configuration with the `live` changes applied.
    """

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
        """Request a reload that starts after this call."""
        self._wanted.set()

    async def serve(self, reload: Callable[[], Awaitable[None]]) -> None:
        """Call `reload` whenever one is requested, until cancelled."""
        while True:
            await self._wanted.wait()
            self._wanted.clear()
            await reload()
