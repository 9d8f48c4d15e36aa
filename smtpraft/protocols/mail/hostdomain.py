"""Finds the domain that is added to an address without one, such as cron's `root`, and this machine's other names.

Standard library only: every call of `sendmail` imports it.
"""

import re
import socket

TYPE_CHECKING = False  # `sendmail` loads this module, and does without `typing`
if TYPE_CHECKING:
    from typing import Final

HOSTNAME_DEFAULT: Final = "localhost"  # the default of `smtp.hostname`, meaning that it is not set
MAILNAME_FILE: Final = "/etc/mailname"  # Debian Policy §11.6: the mail name for all programs on the machine
HOSTS_FILE: Final = "/etc/hosts"
RESOLVER_S: Final = 1.0  # for commands; the resolver itself waits ten seconds for each name server that is silent

_LABEL: Final = r"(?!-)[\w-]++(?<!-)"
_DOMAIN: Final = re.compile(rf"{_LABEL}(?:\.{_LABEL})*", re.ASCII)


def host_domain(hostname: str = HOSTNAME_DEFAULT, *, dns: bool = True, wait_s: float | None = None) -> str:
    """Return this machine's mail domain.

    That is `hostname` (the setting `smtp.hostname`) if it is set, else the name in /etc/mailname, else the machine's
    name, fully qualified if possible. The last step may block on DNS, for at most `wait_s` if that is given, so call
    this before an event loop serves. Without `dns` it never blocks: only /etc/hosts is used to qualify the name.
    """
    if hostname != HOSTNAME_DEFAULT and _DOMAIN.fullmatch(hostname):
        return hostname
    if name := _mail_name():
        return name
    name = socket.gethostname()
    if "." not in name:
        whole = _name_within(name, wait_s) if dns else _name_from_hosts_file(name)
        if "." in whole and not whole.startswith("localhost."):
            name = whole
    return name if _DOMAIN.fullmatch(name) else HOSTNAME_DEFAULT


def is_own_name(domain: str, hostname: str) -> bool:
    """True if `domain` names this machine, as in the `mydestination` of Debian's Postfix. `hostname` is one such name.

    DNS is asked only about a domain that begins with the machine's short name, for at most `RESOLVER_S`.
    """
    domain, machine = domain.lower(), socket.gethostname().lower()
    short = machine.partition(".")[0]
    whole = _name_within(machine, RESOLVER_S) if domain.startswith(f"{short}.") else _name_from_hosts_file(machine)
    names = {name.lower() for name in (hostname, _mail_name(), machine, short, whole)}
    names |= {f"localhost.{name.partition('.')[2]}" for name in names if name.count(".") > 1}
    return domain in names or domain in ("localhost", "localhost.localdomain", "[127.0.0.1]", "[ipv6:::1]")


def _mail_name() -> str:
    """Return the name in /etc/mailname, or "" if there is none."""
    try:
        with open(MAILNAME_FILE, encoding="utf-8", errors="replace") as file:
            words = file.read().removeprefix("\ufeff").split()
    except OSError:
        return ""
    return words[0] if words and _DOMAIN.fullmatch(words[0]) else ""


def _name_within(name: str, wait_s: float | None) -> str:
    """Return the resolver's whole name for `name`; after `wait_s`, that in /etc/hosts."""
    if wait_s is None:
        return _name_from_resolver(name)
    import threading  # few calls of `sendmail` come here

    found: list[str] = []
    # The lookup cannot be interrupted. A daemon thread does not delay the exit.
    lookup = threading.Thread(target=lambda: found.append(_name_from_resolver(name)), name="hostname", daemon=True)
    lookup.start()
    lookup.join(wait_s)
    return found[0] if found else _name_from_hosts_file(name)


def _name_from_resolver(name: str) -> str:
    """Return the name that `hostname --fqdn` prints, or "" if there is none."""
    host = name.encode() if name.isascii() else name  # for text, `socket` imports IDNA
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM, flags=socket.AI_CANONNAME)
    except OSError, UnicodeError:
        return ""
    return found[0][3] if found else ""


def _name_from_hosts_file(name: str) -> str:
    """Return the first name on the first line of /etc/hosts that lists `name`, or "" if there is none."""
    try:
        with open(HOSTS_FILE, encoding="ascii", errors="replace") as lines:
            for line in lines:
                names = line.partition("#")[0].split()[1:]
                if name.lower() in map(str.lower, names):
                    return names[0]
    except OSError:
        pass
    return ""
