"""`smtpraft check`. Exit status as in Nagios: 0 OK, 1 warning, 2 critical, 3 unknown.

plugins       `check quorum`, `disk`, `queue` and `cert`, for monitoring
setup         `check setup`: runs the checks below and those of `setup/checks/` side by side, and prints their findings
settings      the configuration and the files that it names; also for `config check`
aliases       the `send_as` addresses that are aliases, for `config check`
members       the troubles of the cluster, as findings

The cluster is judged in `admin/troubles`, for the status page and `smtpraft status` as well.
Only `plugins` and `setup` print. `plugins` loads the standard library alone, so that it starts fast.
"""
