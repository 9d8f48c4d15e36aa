"""The programs of others in these tests: name servers, mail servers, what people send with, and opendkim as a judge.

python -m tests.internet.programs      installs what is missing, as root on Debian; none of them is started
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from typing import Final

from benches.system import debian, exim

PROGRAMS: Final = {
    "knotd": "knot",
    "unbound": "unbound",
    "postconf": "postfix",
    "opendkim": "opendkim",
    "opendkim-testmsg": "opendkim-tools",
    "dovecot": "dovecot-lmtpd",
    "rspamd": "rspamd",
    "clamd": "clamav-daemon",
    "clamav-milter": "clamav-milter",
    "ip": "iproute2",
    "msmtp": "msmtp",
    "swaks": "swaks",
    "curl": "curl",
    "php": "php-cli",
    "pebble": "pebble",
}
LIBRARIES: Final = ("libphp-phpmailer", "libnet-ssleay-perl", "libsasl2-modules")
"""Packages without a program: for php, swaks and Postfix."""


def why_not() -> str:
    """Return why these tests cannot run here, "" if they can."""
    if os.geteuid() != 0:
        return "a network of its own takes root"
    missing = _missing()
    if not exim.BINARY.exists():
        missing.append("exim4")
    return f"{', '.join(missing)} missing: make test-internet installs them" if missing else ""


def _missing() -> list[str]:
    """Return the packages that are not installed; exim4 has a place of its own."""
    programs = [package for program, package in PROGRAMS.items() if shutil.which(program) is None]
    return programs + [name for name in LIBRARIES if not Path("/usr/share/doc", name).exists()]


def install() -> None:
    """Install what is missing.

    Raises:
        subprocess.CalledProcessError, OSError: that did not work.
    """
    debian.install(_missing())
    exim.install()


if __name__ == "__main__":
    install()
