# The types of the compiled front; `fast` and `rules` are the specification of what it answers.

import asyncio
from collections.abc import Callable

from smtpraft.cluster.commands.lane import Lane
from smtpraft.config import SmtpSettings
from smtpraft.recipients.result import Recipients
from smtpraft.smtp.fast import CommandSession
from smtpraft.smtp.handler import MailHandler
from smtpraft.smtp.host import SessionHost
from smtpraft.smtp.policy import RelayPolicy
from smtpraft.spool.client import SpoolClient

class Front:
    def __init__(
        self,
        buffer: memoryview,
        handler: MailHandler,
        settings: SmtpSettings,
        policy: RelayPolicy,
        recipients: Recipients | None,
        is_full: Callable[[], bool],
        *,
        clock: Callable[[], float],
        ready_cache_s: float,
        signs: bool,
        lane: Lane | None,
        queue: SpoolClient | None,
    ) -> None: ...

class FastFrontSession(CommandSession, asyncio.BufferedProtocol):
    def __init__(self, host: SessionHost, loop: asyncio.AbstractEventLoop, front: Front) -> None: ...
