"""Parses a Dovecot passwd-file, for `smtpraft user import`.

    ann@example.org:{SHA512-CRYPT}$6$…:uid:gid:gecos:home:shell:extra fields

Only the name and the hash are required. An account whose extra fields restrict or change its login is left out, because
it would log in here without them. No message quotes a hash.
"""

from __future__ import annotations

from typing import NamedTuple

from smtpraft.mail.mailbox import canonical_address, complete


class PasswdEntry(NamedTuple):
    """An account of a passwd-file."""

    line_number: int
    name: str
    hash: str


def read_passwd(text: str, domain: str, scheme: str) -> tuple[list[PasswdEntry], list[str]]:
    """Return the accounts, and a message for each line that is left out, beginning with its number.

    Names without a domain get `domain`, and hashes without a `{SCHEME}` get `scheme`. Both may be empty.
    """
    entries: dict[str, PasswdEntry] = {}
    left_out = []
    first_lines: dict[str, int] = {}
    for number, line in enumerate(map(str.strip, text.split("\n")), 1):
        if not line or line.startswith("#"):
            continue
        name, *fields = line.split(":", 7)
        if not fields or not name or len(name.split()) > 1:
            left_out.append(f"{number}: the line is not NAME:HASH")
            continue
        name, hashed = complete(name, domain), fields[0]
        key = canonical_address(name)
        extra = [word.partition("=")[0] for field in fields[6:] for word in field.split()]
        if (earlier := first_lines.setdefault(key, number)) != number:
            left_out.append(f"{number}: {name} is already defined in line {earlier}")
        elif hashed in ("", "x") or hashed.startswith(("!", "*")):
            left_out.append(f"{number}: {name} is locked or has no password")
        elif rules := [word for word in extra if not word.startswith("userdb_")]:
            left_out.append(f"{number}: {name} has {', '.join(rules)}, which would not apply here: remove it to import")
        else:
            prefix = f"{{{scheme}}}" if scheme and not hashed.startswith("{") else ""
            entries[key] = PasswdEntry(number, name, prefix + hashed)
    return list(entries.values()), left_out
