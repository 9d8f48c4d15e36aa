"""The Debian packages that the tests need.

python -m tests.rig.packages mail|ops|faults|power      installs those that are missing, as root; no service is started

CI runs this before pytest is installed.
"""

from __future__ import annotations

import argparse
import os
import shutil
from pathlib import Path
from typing import Final

from benches.system import debian, exim

MAIL: Final = {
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
MAIL_LIBRARIES: Final = ("node-nodemailer", "php-symfony-mailer")
"""Those of the manual's examples, in the group "ops"."""
DOMAIN: Final = {
    **{name: name for name in ("pebble", "unbound", "postfix", "opendkim", "opendmarc")},
    "knotd": "knot",
    "dovecot": "dovecot-lmtpd",
    "ip": "iproute2",
}
CONTAINERS: Final = {
    **{name: name for name in ("rspamd", "unbound", "certbot")},
    "/usr/lib/dovecot/imap": "dovecot-imapd",
    "/usr/lib/dovecot/lmtp": "dovecot-lmtpd",
    "nft": "nftables",
    "setcap": "libcap2-bin",
    "ip": "iproute2",
    "strace": "strace",
}
OPS: Final = {
    **DOMAIN,
    **CONTAINERS,
    **{name: name for name in ("prometheus", "haproxy", "chromium", "openssl", "git", "caddy")},
    "node": "nodejs",
    "promtool": "prometheus",
    "gpg-agent": "gnupg",
    "apt-ftparchive": "apt-utils",
}
FAULTS: Final = {"strace": "strace", "mkfs.ext4": "e2fsprogs", "fsfreeze": "util-linux"}
POWER: Final = {
    "qemu-system-x86_64": "qemu-system-x86",
    "nbdkit": "nbdkit",
    "mkfs.ext4": "e2fsprogs",
    "depmod": "kmod",
    "ip": "iproute2",
}
GROUPS: Final = {"mail": MAIL, "ops": OPS, "faults": FAULTS, "power": POWER}
"""Each group maps programs to their packages."""


def why_not() -> str:
    """Return why the tests of the group "mail" cannot run here, "" if they can."""
    if os.geteuid() != 0:
        return "a network of its own takes root"
    missing = _missing("mail")
    if not exim.BINARY.exists():
        missing.append("exim4")
    return f"{', '.join(missing)} missing: make test-internet installs them" if missing else ""


def _missing(group: str) -> list[str]:
    """Return the group's packages that are not installed. Exim conflicts with Postfix, and is unpacked apart."""
    packages = {package for program, package in GROUPS[group].items() if shutil.which(program) is None}
    libraries = {"mail": LIBRARIES, "ops": MAIL_LIBRARIES}.get(group, ())
    packages |= {name for name in libraries if not Path("/usr/share/doc", name).exists()}
    return sorted(packages)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.rig.packages")
    parser.add_argument("group", choices=GROUPS)
    group = parser.parse_args().group
    debian.install(_missing(group))
    if group == "mail":
        exim.install()


if __name__ == "__main__":
    main()
