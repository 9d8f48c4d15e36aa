"""The stages of a message, and the functions that belong to each."""

import re
from collections.abc import Mapping
from functools import cache
from typing import Final

STAGES: Final = {
    "connection, TLS": (
        r"protocols/tls/|smtp/(server|host|admission)\.|smtp/state.py:Client|(smtp/checks/|config).*applies_to"
        r"|smtp/policy.py:(client_address|address_literal|RelayPolicy.rights_of)"
        r"|smtp/handler.py:MailHandler.(chain_for|_select_checks|rights_w|_trusts|offers_l|honours)"
    ),
    "HTTP request": (
        r"sending/(?!compose)|library/aiohttp/"
        r"|admin/(http_server|connection_limiter|access|answers|caller|headers|token|requests|routes)"
    ),
    "composing": r"sending/compose",
    "child processes": (
        r"smtp/external/|policy/filters/(?!senders|interface.py:SenderResults)|runtime/(sandbox/|child|link)"
    ),
    "signing": r"(smtp|settings)/signing|protocols/dkim/(signer|keys)",
    "sender checks, DNS": r"policy/filters/|smtp/checks/senders|runtime/pace|protocols/(dkim/(?!author)|dns/)",
    "addresses, header": r"protocols/(mail|dkim)/|smtp/(trace|header_summary|completion)",
    "log lines *": (
        r"node/logs|spool/messagelog|smtp/checks/verdicts"
        r"|smtp/handler.py:Reception._log|delivery/outcomes.py:log_result"
    ),
    "policy": (
        r"smtp/(checks/|policy|gate)|policy/|node/(mail|accounts)|config.py"
        r"|settings/(?!document/(follower|confirmation)|comparison/)|control/"
        r"|smtp/handler.py:MailHandler.(mail_refusal|node_refusal|relay_refusal|needs_lookup|find_rec)"
    ),
    "session": r"smtp/",
    "copies *": r"delivery/copies/",
    "history *": r"spool/history",
    "record *": r"delivery/(outcomes|reporter|judge|attempt)|spool/reports|spool/commands.py:\w*outcome",
    "schedule *": (
        r"delivery/(schedule/|delivery|dispatcher|fairness|streams|routes|queues|poison|addresses|discard)"
        r"|delivery/couriers/concurrency|spool/kept|cluster/node.py:Node.(lease|in_contact)"
    ),
    "courier": r"delivery/",
    "propose *": r"spool/(client|commands|message|types|uploads|first_copies)|cluster/node",
    "apply *": r"spool/|cluster/state/",
    "replicate *": (
        r"cluster/(network|replication|commands)/|consensus/|storage/(fastwriter|wal|writer|stats)"
        r"|storage/segments/(index|catalog)"
    ),
    "threads, tasks *": r"library/|runtime/",
    "background *": r"",
}
"""A function belongs to the first stage whose pattern matches the start of its `FILE:FUNCTION`.

The stages with `*` also work for batches and timers, so their counts depend on the load.
"""


@cache
def stage_of(function: str) -> str:
    """Return the stage of a function, given as `FILE:FUNCTION`."""
    return next(stage for stage, pattern in STAGES.items() if re.match(pattern, function))


def depends_on_load(stage: str) -> bool:
    """True if the stage also works for batches and timers."""
    return stage.endswith("*")


def by_stage(counts: Mapping[str, float]) -> dict[str, float]:
    """Return the sum of the functions' counts for each of `STAGES`."""
    sums = dict.fromkeys(STAGES, 0.0)
    for function, count in counts.items():
        sums[stage_of(function)] += count
    return sums
