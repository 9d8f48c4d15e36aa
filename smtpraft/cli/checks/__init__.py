"""`smtpraft check`. Exit status as in Nagios: 0 OK, 1 warning, 2 critical, 3 unknown.

plugins       `check quorum`, `disk`, `queue` and `cert`, for monitoring
setup         `check setup`: runs the checks below side by side, and prints their findings
settings      the configuration and the files that it names; also for `config check`
unit          the files that a node under smtpraft@.service cannot read
records       DNS
ports         the ports on which the nodes receive
servers       the servers that a node sends to: mail stores, relays, other domains' mail servers
envelopes     the senders and recipients that these are tried with, and what their replies mean
logins        Dovecot's authentication servers
filters       milters, handlers and block lists
members       the troubles of the cluster, as findings

The cluster is judged in `admin/troubles`, for the status page and `smtpraft status` as well.
Only `plugins` and `setup` print. `plugins` loads the standard library alone, so that it starts fast.
"""

from __future__ import annotations

from smtpraft.cli.checks.plugins import check

__all__ = ["check"]
