"""`smtpraft check`. Exit status as in Nagios: 0 OK, 1 warning, 2 critical, 3 unknown.

plugins       `check quorum`, `disk`, `queue` and `cert`, for monitoring
setup         `check setup`: runs the checks below side by side, and prints their findings
findings      the level and text of a result
settings      the configuration and the files that it names; also for `config check`
unit          the files that a node under smtpraft@.service cannot read
records       DNS
ports         the ports on which the nodes receive
certificates  the certificates of the nodes
servers       the servers that a node needs: mail stores, relays, Dovecot, other domains' mail servers
members       quorum, clocks, disks, and settings that differ between the nodes

Only `plugins` and `setup` print. `plugins` loads the standard library alone, so that it starts fast.
"""

from __future__ import annotations

from smtpraft.cli.checks.plugins import check

__all__ = ["check"]
