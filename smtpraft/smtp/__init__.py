"""The SMTP server: receives messages, submits them to the cluster, and replies 250 once they are committed."""

from __future__ import annotations

from typing import Final

from smtpraft.compiled import is_compiled
from smtpraft.runtime.histogram import Histogram
from smtpraft.smtp import session
from smtpraft.smtp.server import SmtpServer
from smtpraft.smtp.services import People, Services, SubmitMail
from smtpraft.smtp.statistics import SmtpStatistics

COMPILED: Final = is_compiled(session)
"""True if the session is compiled."""

__all__ = [
    "COMPILED",
    "Histogram",
    "People",
    "Services",
    "SmtpServer",
    "SmtpStatistics",
    "SubmitMail",
]
