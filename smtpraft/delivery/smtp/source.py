"""The local IP addresses that mail leaves from: `delivery.source_address`, or else the kernel's choice.

    connection                               its source address
    `mx:`, `smtp://`, `smtps://`             the configured one of the server's family; without one, the kernel's choice
    the same, to a loopback address          the kernel's choice: a local filter expects its clients on loopback
    LMTP                                     the kernel's choice
    HTTPS for an MTA-STS policy              as for `mx:`; the kernel's choice while the machine lacks the address

No mail leaves while the machine lacks a configured address, as with Postfix's `smtp_bind_address_enforce`: mail from
another address would fail SPF, and bounce. The mail waits, or moves to another node.

While the address is missing, mail is deferred with 4.3.5, and `config check` fails. A connection to loopback does use a
configured loopback address.
"""

from __future__ import annotations

import contextlib
import errno
import ipaddress
import socket
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from smtpraft.config import DeliverySettings
from smtpraft.delivery.attempt import DestinationFailed, unreached

BIND: Final = "bind"
"""A result's `command` if no connection was tried for lack of its source address. No server is at fault."""
MISSING_STATUS: Final = "4.3.5"  # RFC 3463: system incorrectly configured

_PORT: Final = 25
_REMOTE: Final = {"ipv4": "203.0.113.254", "ipv6": "2001:db8:ffff::fffe"}
"""Documentation addresses (RFC 5737, RFC 3849), which only a default route covers. No packet is sent to them."""


class SourceAddresses:
    """The value of `delivery.source_address`."""

    def __init__(self, texts: Sequence[str] = ()) -> None:
        """`texts` are IP addresses, at most one of each family."""
        self._by_version = {address.version: address for address in map(ipaddress.ip_address, texts)}

    def local_address(self, host: str) -> tuple[str, int] | None:
        """Return what to bind a connection to the IP address `host` to, or None to let the kernel choose.

        Raises:
            DestinationFailed: this machine does not have the configured address now.
            OSError: no socket can be opened.
        """
        if not self._by_version:
            return None
        server = ipaddress.ip_address(host)
        mapped = server.ipv4_mapped if isinstance(server, ipaddress.IPv6Address) else None
        server = mapped or server  # an IPv6 socket reaches it by IPv4
        source = self._by_version.get(server.version)
        if source is None or (server.is_loopback and not source.is_loopback):
            return None
        if not is_local(str(source)):
            text = f"delivery.source_address: this machine does not have the address {source}"
            raise DestinationFailed(unreached(MISSING_STATUS, text, BIND))
        return f"::ffff:{source}" if mapped else str(source), 0


ANY_SOURCE: Final = SourceAddresses()


class Source(NamedTuple):
    """An address from which a node connects to other domains' mail servers."""

    address: str
    is_configured: bool
    """False if the address is the kernel's choice."""
    is_present: bool = True
    """False if the machine does not have the address."""


def internet_sources(settings: DeliverySettings) -> Iterator[Source]:
    """Yield this machine's source address for each family that `mx:` routes use and that has a route."""
    configured = {f"ipv{found.version}": str(found) for found in map(ipaddress.ip_address, settings.source_address)}
    for family, remote in _REMOTE.items():
        if settings.inet not in ("any", family):
            continue
        if address := configured.get(family):
            yield Source(address, is_configured=True, is_present=is_local(address))
        elif (address := _chosen_for(remote)) and not ipaddress.ip_address(address).is_link_local:
            yield Source(address, is_configured=False)


def is_local(text: str) -> bool:
    """True if a local interface has the IP address `text`. The test connects a UDP socket, which sends no packet.

    Binding alone proves nothing: with `ip_nonlocal_bind`, which keepalived hosts set, it works for every address.
    Listing the interfaces needs a netlink socket, which the systemd unit does not allow.

    Raises:
        OSError: no socket can be opened.
    """
    address = ipaddress.ip_address(text)
    if isinstance(address, ipaddress.IPv6Address):
        address = address.ipv4_mapped or address
    if address.version == 4:
        # The kernel finds no route from a source that is not local. Left to itself, it would choose the interface's
        # primary address as the source for a secondary one, so the IPv6 test does not work here.
        return bool(_chosen_for(str(address), bound=True))
    chosen = _chosen_for(str(address))  # RFC 6724 §5, rule 1: a local destination is its own source
    return bool(chosen) and (address.is_unspecified or ipaddress.ip_address(chosen) == address)


def _chosen_for(host: str, *, bound: bool = False) -> str:
    """Return the source address of a connection to `host`, or "" without a route. With `bound` it must be `host`."""
    try:
        probe = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM)
    except OSError as error:
        if error.errno == errno.EAFNOSUPPORT:
            return ""
        raise
    with probe, contextlib.suppress(OSError):
        if bound:
            probe.bind((host, 0))
        probe.connect((host, _PORT))
        return str(probe.getsockname()[0])
    return ""
