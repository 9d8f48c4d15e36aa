"""What can go wrong when a part of a node starts, as one line and an exit status."""

from __future__ import annotations

import errno
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from smtpraft.client.exits import CommandError, Exit
from smtpraft.cluster.operations.discovery import CannotJoin
from smtpraft.config import ConfigError
from smtpraft.errors import Fatal, NewerFormat
from smtpraft.smtp import WorkersFailed
from smtpraft.storage.errors import DirectoryInUse, IdentityMismatch

HINTS: Final = {
    errno.EADDRINUSE: "another process has it: stop that one, or choose another address",
    errno.EADDRNOTAVAIL: "no network card of this machine has that address",
    errno.EACCES: "ports below 1024 take CAP_NET_BIND_SERVICE, or a socket of systemd's; never root",
}


@asynccontextmanager
async def explained(setting: str, address: str) -> AsyncIterator[None]:
    """Turn what a part raises that listens on `address` into a CommandError."""
    try:
        yield
    except OSError as error:
        if error.filename is not None:
            raise CommandError(Exit.UNAVAILABLE, f"{error.filename}: {error.strerror}") from None
        number = error.errno or 0
        reason = (
            os.strerror(number) if number > 0 else error.strerror or str(error)
        )  # loops put sentences into strerror
        hint = f"; {HINTS[number]}" if number in HINTS else ""
        raise CommandError(Exit.UNAVAILABLE, f"{setting}: cannot listen on {address}: {reason}{hint}") from None
    except (DirectoryInUse, CannotJoin, WorkersFailed) as error:
        raise CommandError(Exit.UNAVAILABLE, str(error)) from None
    except (IdentityMismatch, ConfigError, NewerFormat) as error:
        raise CommandError(Exit.CONFIG, str(error)) from None
    except Fatal as error:
        raise CommandError(Exit.SOFTWARE, f"{type(error).__name__}: {error}") from None
