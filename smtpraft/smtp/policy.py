"""Who may send to whom, and in what form: closed unless opened (RFC 5321 §7.9).

A client in one of the relay networks may send to anybody. Everybody may send to the domains served here, to this host's
own name, and to a bare `postmaster` (RFC 5321 §4.5.1). All else is relaying, and denied.

`RelayPolicy.rights_of` decides what a client may do, once, when it connects. All other code asks for the right and
never for the address.
"""

from __future__ import annotations

import ipaddress
import unicodedata
from collections.abc import Iterable
from functools import lru_cache
from typing import Final, NamedTuple

from smtpraft.mail.hostdomain import host_domain
from smtpraft.mail.mailbox import canonical_domain, unquoted

IpAddress = ipaddress.IPv4Address | ipaddress.IPv6Address

_IPV6_CLIENT_BITS: Final = 64  # one customer, one /64: the addresses in it are free to make up
_REMEMBERED: Final = 1024  # clients that came last: most of them come again, with a connection for each message


@lru_cache(_REMEMBERED)
def client_address(host: str) -> IpAddress | None:
    """Return the address of a peer as policy sees it: an IPv4 address mapped into IPv6 is an IPv4 address."""
    try:
        address = ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return None
    if isinstance(address, ipaddress.IPv6Address) and address.ipv4_mapped is not None:
        return address.ipv4_mapped
    return address


@lru_cache(_REMEMBERED)
def address_literal(address: IpAddress | None) -> str:
    """Return the inside of an address literal (RFC 5321 §4.1.3): `192.0.2.1`, `IPv6:2001:db8::1`."""
    if address is None:
        return "unknown"
    return f"IPv6:{address}" if address.version == 6 else str(address)


def client_key(address: IpAddress | None) -> int:
    """Return what counts as one client: an IPv4 address, or an IPv6 network of 64 bits."""
    if address is None:
        return -1
    return int(address) if address.version == 4 else (int(address) >> _IPV6_CLIENT_BITS) + (1 << 64)


_home_domain = lru_cache(host_domain)  # it may ask DNS: once, at the start, and not again when settings are reloaded


class Rights(NamedTuple):
    """What one client may do."""

    relay: bool = False
    """Send to any domain."""
    name_routes: bool = False
    """Use `@`, `%` and `!` in a local part. The next server may read them as a route and send the mail on."""
    loose_syntax: bool = False
    """Write addresses and line ends as devices and old programs do. They are repaired, not refused."""
    home_domain: str = ""
    """The domain of an address that comes without one. Needed for `loose_syntax`."""


STRANGER: Final = Rights()


class RelayPolicy:
    """The rules of one server."""

    def __init__(
        self, *, hostname: str, relay_networks: Iterable[str], local_domains: Iterable[str], postmaster: str
    ) -> None:
        networks = [ipaddress.ip_network(network) for network in relay_networks]

        @lru_cache(_REMEMBERED)
        def in_networks(client: IpAddress) -> bool:
            return any(client in network for network in networks)

        self._in_networks = in_networks
        self.rights_of_users = Rights(
            relay=True, name_routes=True, loose_syntax=True, home_domain=_home_domain(hostname)
        )
        """What people may do who have logged in, and clients in the relay networks."""
        self._local_domains = frozenset(map(canonical_domain, (hostname, *local_domains)))
        self.postmaster = postmaster or f"postmaster@{hostname}"
        """Where mail to a bare `postmaster` goes."""

    def rights_of(self, client: IpAddress | None) -> Rights:
        """Return what a client with this address may do."""
        return self.rights_of_users if client is not None and self._in_networks(client) else STRANGER

    def refusal(self, rights: Rights, local_part: str, domain: str) -> str:
        """Return the reply to a recipient that a client with these rights may not send to, "" if it may."""
        if not rights.relay and not self.is_local(domain):
            return "550 5.7.1 Error: relaying denied"
        if not rights.name_routes and names_route(local_part):
            return "550 5.7.1 Error: relaying denied: the local part names a route"
        return ""

    def is_local(self, domain: str) -> bool:
        """Return True if everybody may send to this domain."""
        return canonical_domain(domain) in self._local_domains


def names_route(local_part: str) -> bool:
    """Return True if another server may take `local_part` for an address of its own: `user%far.example`, `far!user`.

    Quotes do not help: a server that trusts us may remove them. Nor do letters that look alike: it may fold them.
    """
    name = unquoted(local_part)
    if not name.isascii():
        name = unicodedata.normalize("NFKC", name)
    return "%" in name or "!" in name or "@" in name
