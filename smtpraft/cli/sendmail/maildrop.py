"""Keeps mail on the local disk until a node accepts it. `sendmail` then exits with 0, as Postfix's does.

PHP's mail() treats the status 75 as success and cron ignores it, so a message that is not kept would be lost.

    /var/spool/smtpraft     created by the package smtpraft-sendmail with mode 1733: anyone can add a file, and
                            only root can list and send them. Without this directory nothing is kept.
    NAME.mail               {"sender": …, "recipients": […], "reports": […]} on one line, then the message
    NAME.refused            the same, if it could be neither sent nor bounced; needs an operator
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import stat
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from smtpraft.admin.client.exits import CommandError, Exit
from smtpraft.cli.sendmail.message import Mail
from smtpraft.cli.sendmail.servers import SubmissionServer
from smtpraft.cli.sendmail.submission import NO_REPORTS, SubmissionReports, submit, xtext

DIRECTORY: Final = Path("/var/spool/smtpraft")
_BYTES_MAX: Final = 1 << 31  # the highest value of smtp.max_message_bytes


def keep(mail: Mail, reports: SubmissionReports = NO_REPORTS) -> bool:
    """Write `mail` to the maildrop directory, and sync it. If that fails, leave no file, and return False."""
    name = DIRECTORY / f"{time.time_ns():x}.{os.getpid()}"
    envelope = json.dumps({"sender": mail.sender, "recipients": mail.recipients, "reports": reports}).encode()
    try:
        with open(os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            file.write(envelope + b"\n" + mail.content)
            file.flush()
            os.fsync(file.fileno())
            os.rename(name, f"{name}.mail")
            os.fsync(file.fileno())  # for the rename: only root may open the directory to sync it
    except OSError:
        for path in (name, f"{name}.mail"):  # the caller will send the message again
            with contextlib.suppress(OSError):
                os.unlink(path)
        return False
    return True


def waiting() -> list[Path]:
    """Return the files of kept messages, oldest first. The list is empty for users who may not read the directory."""
    try:
        return sorted(DIRECTORY.glob("*.mail"))
    except OSError:
        return []


def send_kept(servers: Sequence[SubmissionServer], domain: str) -> None:
    """Send the kept messages. A message that is refused is bounced to its sender.

    Raises:
        CommandError: TEMPFAIL if no node accepts mail yet; DATA if a file is invalid, or can be neither sent nor
            bounced.
    """
    problems = []
    for path in waiting():
        try:
            # Any user can create files here, so do not follow links or block on a pipe.
            with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                about = os.fstat(file.fileno())
                if not about.st_nlink:
                    continue  # another process has sent it meanwhile
                if not stat.S_ISREG(about.st_mode) or about.st_nlink > 1 or about.st_size > _BYTES_MAX:
                    raise ValueError("not a message file")
                envelope = json.loads(file.readline())
                mail = Mail(str(envelope["sender"]), tuple(map(str, envelope["recipients"])), file.read())
                reports = SubmissionReports(*map(str, envelope.get("reports", ())))  # 0.4.0 wrote none
                problem = _forward(mail, reports, servers, domain, about.st_mtime_ns // 1_000_000)
                if not problem:
                    path.unlink()
        except BlockingIOError:
            continue  # another process is sending it
        except (ValueError, LookupError, TypeError, OSError) as error:
            problem = str(error)
        if problem:
            path.rename(path.with_suffix(".refused"))
            problems.append(f"{path.with_suffix('.refused')}: {problem}")
    if problems:
        raise CommandError(Exit.DATA, *problems)


def _forward(
    mail: Mail, reports: SubmissionReports, servers: Sequence[SubmissionServer], domain: str, kept_ms: int
) -> str:
    """Send one message, or its bounce if it is refused. Return "" if either worked, otherwise the reason.

    Raises:
        CommandError: TEMPFAIL.
    """
    reason = _refusal(mail, servers, domain, reports)
    if not reason:
        return ""
    notice = _notice(mail, reports, reason, domain, kept_ms) if reports.wants_bounce else None
    return reason if notice is None or _refusal(notice, servers, domain) else ""


def _refusal(
    mail: Mail, servers: Sequence[SubmissionServer], domain: str, reports: SubmissionReports = NO_REPORTS
) -> str:
    try:
        submit(mail, servers, domain, reports)
    except CommandError as error:
        if error.status == Exit.TEMPFAIL:
            raise
        return str(error)
    return ""


def _notice(mail: Mail, reports: SubmissionReports, reason: str, domain: str, kept_ms: int) -> Mail | None:
    """Return the bounce for a refused `mail`, or None if it has no usable sender."""
    from smtpraft.delivery.attempt import DeliveryStatus, RecipientResult
    from smtpraft.delivery.bounce import OriginalMessage, ReportedRecipient, notification

    answer = RecipientResult(DeliveryStatus.FAILED, 0, "5.0.0", reason)
    lost = [ReportedRecipient(recipient, answer, answer.status, False, "") for recipient in mail.recipients]
    envelope_id, only_header = xtext(reports.envelope_id), reports.returned.lower() == "hdrs"
    returned = OriginalMessage("kept", mail.sender, kept_ms, [mail.content], envelope_id, only_header)
    now_ms = time.time_ns() // 1_000_000
    notice = notification(returned, lost, hostname=domain, now_ms=now_ms, token=os.urandom(16).hex())
    return None if notice is None else Mail("", (mail.sender,), notice.content)
