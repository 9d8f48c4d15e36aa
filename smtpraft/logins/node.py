"""Assembles a node's login service from its settings: accounts, bans, and the backend that `auth.users` selects."""

from __future__ import annotations

import ipaddress
import logging
from collections.abc import Callable
from typing import Final

from smtpraft.cluster.base.clock import passed_s
from smtpraft.config import Address, Config, ConfigError, parse_address
from smtpraft.logins.bans import Bans
from smtpraft.logins.cluster import ClusterLogins
from smtpraft.logins.conversation import Logins
from smtpraft.logins.dovecot import DovecotLogins
from smtpraft.logins.failed_logins import FailedLogins
from smtpraft.logins.hashing import Hashing
from smtpraft.logins.passwords import NoArgon2, check_argon2
from smtpraft.logins.users import Users
from smtpraft.mail.mailbox import canonical_domain
from smtpraft.spool.recordclient import Records

log = logging.getLogger(__name__)

CLUSTER: Final = "cluster"
_DOVECOT: Final = "dovecot:"


class NodeLogins:
    """A node's accounts, bans and authentication backend. Create it before the node starts; call `start` after."""

    def __init__(self, config: Config, records: Records, *, now_ms: Callable[[], int]) -> None:
        """`now_ms` is the cluster's time (`SpoolClient.now_ms`).

        Raises:
            ConfigError: `auth.users` is invalid.
        """
        self.reload(config)
        self._hashing = Hashing()
        self.users = Users(records, self._hashing, now_ms=now_ms, serves=self._serves)
        self.bans = Bans(records, now_ms=now_ms, is_exempt=self._is_exempt)
        failed_logins = FailedLogins(self.bans, is_exempt=self._is_exempt, now_s=passed_s)
        place = parse_users(config.auth.users)
        self._dovecot = None if place is None else DovecotLogins(place, failed_logins, home=lambda: self._home)
        self._cluster = ClusterLogins(records, self._hashing, failed_logins)
        self.logins: Logins = self._dovecot or self._cluster
        if place is None and config.tls.cert_file:  # without a certificate nobody can log in
            try:
                check_argon2()
            except NoArgon2 as error:  # not fatal: mail from other servers, and app passwords, still work
                log.error("%s", error)

    def reload(self, config: Config) -> None:
        """Apply new settings. A change of `auth.users` needs a restart."""
        smtp = config.smtp
        self._networks = [ipaddress.ip_network(text) for text in (*smtp.relay_networks, *smtp.proxy_protocol)]
        domains = (*smtp.local_domains, smtp.hostname)
        self._home = domains[0]
        self._domains = frozenset(map(canonical_domain, domains))

    def start(self) -> None:
        """Connect to Dovecot, if it is the configured backend."""
        if self._dovecot is not None:
            self._dovecot.start()

    async def close(self) -> None:
        """Cancel the logins in progress and the pending commits of bans."""
        if self._dovecot is not None:
            await self._dovecot.close()
        await self._cluster.close()
        self.bans.close()
        self._hashing.close()

    def _serves(self, domain: str) -> bool:
        return canonical_domain(domain) in self._domains

    def _is_exempt(self, client: str) -> bool:
        """True for clients that are never banned because senders share their address: loopback, relays, proxies."""
        try:
            address = ipaddress.ip_address(client)
        except ValueError:
            return True  # a Unix socket
        if isinstance(address, ipaddress.IPv6Address) and address.ipv4_mapped is not None:
            address = address.ipv4_mapped
        return address.is_loopback or any(address in network for network in self._networks)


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
