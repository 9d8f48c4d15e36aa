"""Logs and counts the verdicts of the filters, and of the sender checks.

Each verdict is logged with its step: `connect`, `hello`, `mail`, `rcpt` or `message`. `pass` is logged only for
`message`. The `trace=` id also appears in the message's `Received:` header and `Reception` log line.
"""

import logging
from typing import Final

from smtpraft.smtp.statistics import SmtpStatistics
from smtpraft.spool.messagelog import PlainEvent, log_event

log = logging.getLogger("smtpraft.smtp.external.stage")

_FILTERED: Final = "filtered filter=%r step=%s verdict=%s trace=%s client=%s sender=%r%s"


def record_verdict(
    statistics: SmtpStatistics,
    verdict: tuple[str, str, str],
    mail: tuple[str, str, str],
    *,
    recipient: str = "",
    reason: str = "",
) -> None:
    """`verdict` is the filter's name, the step and the verdict. `mail` is the trace id, the client and the sender."""
    statistics.filter_verdicts[verdict] += 1
    details = f" recipient={recipient!r}" if recipient else ""
    details += f" reason={reason!r}" if reason else ""
    line = PlainEvent(_FILTERED, (*verdict, *mail, details))
    if verdict[2] == "fail":
        log.error(line)
    elif log.isEnabledFor(logging.INFO):
        log_event(log, line)
