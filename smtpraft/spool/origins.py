"""Tells our own people's mail from that of strangers.

The queue stores a message's login and client, not the client's rights. So queued mail is judged by the relay networks
that are in force now, which also works for mail that an older release accepted.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable

from smtpraft.mail.mailbox import CACHED_MAX
from smtpraft.spool.types import MessageInfo


class Origins:
    """Knows the trusted clients. Until `use` is called, there are none."""

    def __init__(self) -> None:
        self.use(())

    def use(self, relay_networks: Iterable[str]) -> None:
        """Trust the clients in these networks from now on."""
        self._networks = [ipaddress.ip_network(text) for text in relay_networks]
        self._verdicts: dict[str, bool] = {}

    def is_own(self, info: MessageInfo) -> bool:
        """True for mail of a user or of a trusted client, and for our notification about such mail."""
        return info.notifies_own if info.is_bounce else info.auth != "" or self.is_trusted(info.client_host)

    def is_trusted(self, client_host: str) -> bool:
        """True if this `Envelope.client_host` is in a relay network."""
        if (verdict := self._verdicts.get(client_host)) is None:
            if len(self._verdicts) >= CACHED_MAX:
                self._verdicts.clear()
            verdict = self._verdicts[client_host] = self._is_in_networks(client_host)
        return verdict

    def _is_in_networks(self, client_host: str) -> bool:
        try:
            address = ipaddress.ip_address(client_host.removeprefix("IPv6:"))
        except ValueError:  # the client has no address
            return False
        return any(address in network for network in self._networks)
