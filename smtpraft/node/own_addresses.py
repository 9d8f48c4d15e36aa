"""Recognises the host names and IP addresses of this cluster, so that MX delivery does not create a mail loop."""

from __future__ import annotations

import contextlib
import ipaddress
import socket
from collections.abc import Callable, Collection, Iterable
from typing import Final

from smtpraft.config import SmtpSettings, parse_listener

SMTP_PORT: Final = 25


class OwnAddresses:
    """A predicate that is true for the host names and IP addresses of this cluster's nodes."""

    def __init__(
        self,
        settings: SmtpSettings,
        *,
        names: Callable[[], Iterable[str]] = tuple,
        addresses: Callable[[], Collection[str]] = tuple,
    ) -> None:
        """`names` returns the nodes' SMTP host names, and `addresses` returns their cluster addresses."""
        self._name = settings.hostname.lower()
        self._names = names
        self._addresses = addresses
        listening = [parse_listener(text).address for text in settings.listen]
        self._listening = {address.host for address in listening if address.port == SMTP_PORT}
        self._everywhere = bool(self._listening & {"0.0.0.0", "::"})  # noqa: S104 - only compared

    def __call__(self, host: str) -> bool:
        """True if mail that is sent to `host`, a name or an IP address, would arrive at this cluster."""
        try:
            address = ipaddress.ip_address(host)
        except ValueError:
            # A name without a dot does not count: many unrelated servers call themselves `localhost`.
            return "." in host and host.lower() in {self._name, *map(str.lower, self._names())}
        if host in self._listening or (self._everywhere and _is_of_this_machine(address)):
            return True
        return not address.is_loopback and host in self._addresses()


def _is_of_this_machine(address: ipaddress.IPv4Address | ipaddress.IPv6Address) -> bool:
    """True if a local interface has `address`. The test connects a UDP socket, which sends no packet.

    Binding alone proves nothing: with `ip_nonlocal_bind`, which keepalived hosts set, it works for every address.
    Listing the interfaces needs a netlink socket, which the systemd unit does not allow.
    """
    if isinstance(address, ipaddress.IPv6Address):
        address = address.ipv4_mapped or address
    family = socket.AF_INET if address.version == 4 else socket.AF_INET6
    with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        if family == socket.AF_INET:
            # The kernel finds no route from a source that is not local. Left to itself, it would choose the
            # interface's primary address as the source for a secondary one, so the IPv6 test does not work here.
            probe.bind((str(address), 0))
            probe.connect((str(address), SMTP_PORT))
            return True
        probe.connect((str(address), SMTP_PORT))  # RFC 6724 §5, rule 1: a local destination is its own source
        return address.is_unspecified or ipaddress.ip_address(probe.getsockname()[0]) == address
    return False
