"""The door to the front of a session, `_front`: None where the session is not compiled, or no lane is asked for."""

from __future__ import annotations

from typing import TYPE_CHECKING

from smtpraft import lane
from smtpraft.compiled import is_compiled
from smtpraft.smtp import fast

if TYPE_CHECKING:
    from smtpraft.smtp.fastpath._front import FastFrontSession as FrontSession
    from smtpraft.smtp.fastpath._front import Front
else:
    Front = FrontSession = None
    if lane.ENABLED and is_compiled(fast):
        try:
            from smtpraft.smtp.fastpath._front import FastFrontSession as FrontSession
            from smtpraft.smtp.fastpath._front import Front
        except ModuleNotFoundError as error:
            if error.name != "smtpraft.smtp.fastpath._front":
                raise

__all__ = ["Front", "FrontSession"]
