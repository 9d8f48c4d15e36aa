"""Loads the compiled front of the session. Both names are None if it is not built or the fast path is disabled."""

from __future__ import annotations

from typing import TYPE_CHECKING

from smtpraft import compiled
from smtpraft.smtp import session

if TYPE_CHECKING or (compiled.is_compiled(session) and compiled.load("smtpraft.smtp.fastpath._front", fast_path=True)):
    from smtpraft.smtp.fastpath._front import Front, FrontProtocol
else:
    Front = FrontProtocol = None

__all__ = ["Front", "FrontProtocol"]
