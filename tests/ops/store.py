"""The mail store that a reader of docs/domain.md has already: Debian's Dovecot, with accounts that are addresses."""

from __future__ import annotations

import email
from collections.abc import Iterable
from email.message import Message
from typing import Final

from tests.manual import to_type

from .machine import Machine
from .releases import ROOT_SHELL

ON_THE_STORE: Final = "# on the store\n"
LMTP_SETTINGS: Final = "/etc/dovecot/conf.d/20-lmtp.conf"

_MAILDIR: Final = {
    12: "mail_location = maildir:~/Maildir\n",
    13: "mail_driver = maildir\nmail_path = ~/Maildir\nmail_inbox_path =\n",
}
# Debian's own example of a passwd-file takes the place of the system's users. That of Debian 13 is commented out.
_PASSWD_FILE: Final = f"""\
cd /etc/dovecot/conf.d
sed -E 's/^#(passdb|userdb|}}|  (auth_username_format|passwd_file_path))/\\1/' auth-passwdfile.conf.ext \\
    | awk '!/^}}/ || open-- > 0; /^[a-z].*{{/ {{ open = 1 }}' > auth-system.conf.ext
cp {LMTP_SETTINGS} {LMTP_SETTINGS}.debian
install -d -o nobody /srv/mail
"""


class Store:
    """A machine with Dovecot, on which the page's commands for the store have been typed."""

    def __init__(self, made: Machine, release: int, users: Iterable[str]) -> None:
        self.machine = made
        self.release = release
        made.run("sh", "-ec", _PASSWD_FILE)
        made.write("/etc/dovecot/local.conf", _MAILDIR[release])
        made.write("/etc/dovecot/users", "".join(f"{user}:x:65534:65534::/srv/mail/{user}::\n" for user in users))
        self.start()
        self.follow_page()

    def follow_page(self) -> None:
        """Type the page's commands."""
        (block,) = (block for block in to_type("domain.md") if block.startswith(ON_THE_STORE))
        self.machine.run("bash", "-ec", ROOT_SHELL + block)

    def start(self) -> None:
        """Start Dovecot."""
        self.machine.run("systemctl", "start", "dovecot")

    def stop(self) -> None:
        """Stop Dovecot."""
        self.machine.run("systemctl", "stop", "dovecot")

    def mail(self, user: str) -> list[Message]:
        """Return the messages in a user's inbox."""
        paths = self.machine.run("find", f"/srv/mail/{user}/Maildir/new", "-type", "f", check=False).stdout.split()
        return [email.message_from_string(self.machine.run("cat", path).stdout) for path in paths]
