"""What the large mail providers demand of an account that relays through them, and how they refuse it. No I/O.

On a route with a login, a reply about a used-up quota defers the mail, and so does 530. After three such replies in a
row, the route pauses as if the server were down. Entries of `defer_replies` ignore case.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from smtpraft.delivery.attempt import Answer, Concern, Verdict, as_deferral
from smtpraft.delivery.routes import Destination

LOGIN_NEEDED: Final = 530  # RFC 4954 §6

_HOSTS: Final = {
    "Microsoft 365": r"smtp(?:-legacy)?\.office365\.(?:com|us)|outlook\.office365\.com",
    "Outlook.com": r"smtp-mail\.outlook\.com",
    "Gmail": r"smtp\.(?:gmail|googlemail)\.com",
    "Amazon SES": r"email-smtp(?:-fips)?\.[a-z0-9-]+\.amazonaws\.com",
    "Yahoo Mail": r"smtp\.mail\.yahoo\.com",
    "iCloud Mail": r"smtp\.mail\.me\.com",
    "Zoho Mail": r"smtp(?:pro)?\.zoho\.(?:com|eu|in)",
    "GMX": r"mail\.gmx\.(?:com|net)",
}
_QUOTA_STATUSES: Final = (
    "5.4.5",  # Gmail: the account's daily limit
    "5.1.90",  # Microsoft 365: the mailbox's daily limit on recipients
    *("5.7.232", "5.7.233"),  # Microsoft 365: the tenant's
)
_QUOTA_WORDS: Final = re.compile(  # not "quota" alone: that is a recipient's full mailbox
    r"SubmissionQuotaExceeded|Submission\.Exception:QuotaExceeded|bad outbound sender"
    r"|\b(?:daily (?:message|smtp relay)|sending) (?:limit|quota)\b",
    re.IGNORECASE,
)


def provider_of(host: str) -> str:
    """Return the name of the provider whose server `host` takes only the account's own senders; "" for other hosts."""
    name = host.lower().removesuffix(".")
    return next((provider for provider, pattern in _HOSTS.items() if re.fullmatch(pattern, name)), "")


def unless_for_account(answer: Answer, destination: Destination) -> Answer:
    """Return a server's permanent refusal as a deferral if it concerns our account there, or the route lists it."""
    if answer.verdict is not Verdict.FAILED or not answer.code:
        return answer
    if destination.login is not None and (
        answer.code == LOGIN_NEEDED or answer.status in _QUOTA_STATUSES or _QUOTA_WORDS.search(answer.text)
    ):
        return as_deferral(answer)._replace(concern=Concern.ACCOUNT)
    return as_deferral(answer) if _is_listed(answer, destination.defer_replies) else answer


def _is_listed(answer: Answer, entries: Sequence[str]) -> bool:
    """True if the reply begins with an entry such as `550 5.4.6` or `5.4.6`, or has one such as `limit` anywhere."""
    reply = " ".join(f"{answer.code} {answer.text}".lower().split())
    return any(
        re.match(rf"(?:\d{{3}} )?{re.escape(entry)}(?!\d)", reply) if entry[0].isdigit() else entry in reply
        for entry in entries
    )
