"""Which names and addresses in DNS lead to a node of this cluster: mail that would come back is not sent there."""

from __future__ import annotations

import contextlib
import ipaddress
import socket
from collections.abc import Callable, Collection, Iterable
from typing import Final

from smtpraft.config import SmtpSettings, parse_listener

SMTP_PORT: Final = 25


class Ourselves:
    """`Ourselves(...)(name or address)` is true for one of ours."""

    def __init__(
        self,
        settings: SmtpSettings,
        *,
        names: Callable[[], Iterable[str]] = tuple,
        addresses: Callable[[], Collection[str]] = tuple,
    ) -> None:
        """`names` returns those that the nodes greet with, `addresses` those at which they are reached."""
        self._name = settings.hostname.lower()
        self._names = names
        self._addresses = addresses
        listening = [parse_listener(text).address for text in settings.listen]
        self._listening = {address.host for address in listening if address.port == SMTP_PORT}
        self._everywhere = bool(self._listening & {"0.0.0.0", "::"})  # noqa: S104 - only compared

    def __call__(self, place: str) -> bool:
        """Return whether mail that is sent to `place` comes to this cluster."""
        try:
            address = ipaddress.ip_address(place)
        except ValueError:
            # Many servers call themselves `localhost`, and are not us.
            return "." in place and place.lower() in {self._name, *map(str.lower, self._names())}
        if place in self._listening or (self._everywhere and _is_of_this_machine(address)):
            return True
        return not address.is_loopback and place in self._addresses()


def _is_of_this_machine(address: ipaddress.IPv4Address | ipaddress.IPv6Address) -> bool:
    """Return whether one of our interfaces has it: nothing else can be bound. No packet leaves."""
    family = socket.AF_INET if address.version == 4 else socket.AF_INET6
    with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.bind((str(address), 0))
        return True
    return False
