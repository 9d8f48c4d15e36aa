# The types of the compiled front. `smtpraft.smtp.session` specifies its replies.

import asyncio

from smtpraft.cluster.commands.lane import Lane
from smtpraft.smtp.host import SessionHost
from smtpraft.smtp.session import SmtpSession
from smtpraft.spool.client import SpoolClient

class Front:
    def __init__(self, host: SessionHost, lane: Lane | None, queue: SpoolClient | None) -> None: ...

class FrontProtocol(SmtpSession, asyncio.BufferedProtocol):
    def __init__(self, host: SessionHost, loop: asyncio.AbstractEventLoop, front: Front) -> None: ...
