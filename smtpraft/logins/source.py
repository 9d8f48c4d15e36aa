"""The setting `auth.users`: where the people are known who may send."""

from __future__ import annotations

from typing import Final

from smtpraft.config import Address, ConfigError, parse_address

CLUSTER: Final = "cluster"
_DOVECOT: Final = "dovecot:"


def parse_users(text: str) -> Address | str | None:
    """Parse `auth.users`. Return Dovecot's TCP address or socket path, or None for the cluster's own accounts.

    Raises:
        ConfigError: the value is invalid.
    """
    if text == CLUSTER:
        return None
    place = text.removeprefix(_DOVECOT)
    if place != text:
        if place.startswith("/"):
            return place
        try:
            address = parse_address(place)
            if address.port:
                return address
        except ValueError:
            pass
    raise ConfigError(
        f'auth.users = {text!r}: must be "cluster", "dovecot:/run/dovecot/auth-client" or "dovecot:host:port"'
    )
