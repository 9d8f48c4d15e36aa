"""Mail in: SMTP sessions; an envelope becomes a command, a commit becomes a 250."""

from __future__ import annotations

from typing import Final

from smtpraft.compiled import is_compiled
from smtpraft.histogram import Histogram
from smtpraft.smtp import fast
from smtpraft.smtp.handler import SubmitMail
from smtpraft.smtp.server import SmtpServer
from smtpraft.smtp.statistics import SmtpStatistics
from smtpraft.smtp.workers.pool import SmtpWorkers, WorkersFailed

COMPILED: Final = is_compiled(fast)
"""True if the session is compiled."""

__all__ = ["COMPILED", "Histogram", "SmtpServer", "SmtpStatistics", "SmtpWorkers", "SubmitMail", "WorkersFailed"]
