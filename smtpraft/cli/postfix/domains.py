"""Sorts Postfix's domains into its address classes (ADDRESS_CLASS_README), and gives each its route."""

from __future__ import annotations

import enum
import re
from collections.abc import Iterator, Mapping
from typing import Final

from smtpraft.cli.people.aliasfile import looks_like_domain
from smtpraft.cli.postfix.parameters import Parameters
from smtpraft.cli.postfix.tables import ANY_KEY, LookupTable, MapEntry, take_domains, take_tables
from smtpraft.cli.postfix.transports import MX, Transports
from smtpraft.config import ConfigError, RouteSettings
from smtpraft.delivery.routes import Routes

_DOMAIN_KEY: Final = re.compile(r"\.?[\w-]+(\.[\w-]+)*")


class AddressClass(enum.Enum):
    """Each value names the parameters with the class's domains and its transport. The first class wins."""

    LOCAL = "mydestination", "local_transport"
    ALIAS = "virtual_alias_domains", ""
    MAILBOX = "virtual_mailbox_domains", "virtual_transport"
    RELAY = "relay_domains", "relay_transport"


Domains = Mapping[str, AddressClass]


def classify_domains(main: Parameters, virtual: LookupTable, *, takes_strangers: bool) -> Domains:
    """Return the domains for which the nodes take anybody's mail. `virtual` holds the virtual aliases."""
    domains: dict[str, AddressClass] = {}
    with_aliases = {key.rpartition("@")[2] for key in virtual if "@" in key}
    targets = " ".join(row.value.lower() for row in virtual.values())
    parents = main.take_list("parent_domain_matches_subdomains")
    for kind in AddressClass:
        name = kind.value[0]
        for domain, row in take_domains(main, name).items():
            if domain in domains:
                continue
            if row == virtual.get(domain) and not (domain in with_aliases or looks_like_domain(domain, row.value)):
                continue  # an alias such as john.doe
            if domain.partition(".")[0] == "localhost" and f"@{domain}" not in targets:
                main.report.unneeded(f"{domain} in {name}", "a name of the old machine")
            elif kind is AddressClass.RELAY and not takes_strangers:
                advice = "if any client may send there, add it to smtp.local_domains, with a route"
                main.report.urgent(row.where, f"Postfix took mail for {domain} from some clients only; {advice}")
            else:
                domains[domain] = kind
                if kind is AddressClass.RELAY and name in parents:
                    advice = "add those that get mail to smtp.local_domains, each with a route"
                    main.report.different(main.where(name), f"subdomains are no longer included; {advice}")
    return domains


class Routing:
    """Finds the transport of each domain as trivial-rewrite(8) does."""

    def __init__(self, main: Parameters, domains: Domains, transports: Transports) -> None:
        self._main = main
        self._domains = domains
        self._transports = transports
        self._table = LookupTable()
        with_subdomains = "transport_maps" in main.take_list("parent_domain_matches_subdomains")
        for key, row in take_tables(main, "transport_maps").items():
            if key in ("*", ANY_KEY):
                self._table["*"] = row
            elif not _DOMAIN_KEY.fullmatch(key):
                advice = "routes are by domain; make it an alias of an address in a domain that has this route"
                main.report.urgent(row.where, f"{key} has no transport of its own any more: {advice}")
            elif not with_subdomains:
                self._table[key] = row
            elif key.startswith("."):
                main.report.unneeded(
                    f"{key} ({row.where})", "never matched, because of parent_domain_matches_subdomains"
                )
            else:
                self._table[key] = self._table[f".{key}"] = row

    def routes(self) -> list[RouteSettings]:
        """Return all routes: for domains, for subdomains, for senders, and for all other mail."""
        transport, nexthop, _ = self._resolved("*")
        policies = [] if nexthop else self._transports.tls_domains(transport)
        names = dict.fromkeys([*self._domains, *self._table, *policies])
        names.pop("*", None)
        routes = [self._route(name) for name in sorted(names, key=lambda name: -len(name) if name[0] == "." else -1000)]
        return [*routes, *self._by_sender(), self._route("*")]

    def _route(self, domain: str) -> RouteSettings:
        if self._domains.get(domain) is AddressClass.ALIAS:
            # For a local domain, `mx:` means no route, so that only its aliases are valid.
            return RouteSettings(domain, MX)
        return self._transports.route(domain, *self._resolved(domain))

    def _resolved(self, domain: str) -> tuple[str, str, str]:
        """Return the transport and the next hop of a domain, and the place that sets them."""
        main, kind = self._main, self._domains.get(domain)
        name = kind.value[1] if kind else "default_transport"
        transport, _, nexthop = main.take(name).partition(":")
        where = main.where(name)
        if not nexthop and kind in (None, AddressClass.RELAY) and (nexthop := main.take("relayhost")):
            where = main.where("relayhost")
        parents = [domain[dot.start() :] for dot in re.finditer(r"\.", domain[:255])]
        if (row := self._table.find(domain, *parents, "*")) and row.value != ":":
            other, _, nexthop = row.value.partition(":")
            transport, where = other or transport, row.where
        if self._transports.command(transport) == "local" and main.take("mailbox_transport"):
            transport, _, nexthop = main.take("mailbox_transport").partition(":")
            where = main.where("mailbox_transport")
        return transport, nexthop, where

    def _by_sender(self) -> Iterator[RouteSettings]:
        """Yield the routes of the senders that have a relay, a transport or a login of their own."""
        main = self._main
        relays = take_tables(main, "sender_dependent_relayhost_maps")
        defaults = take_tables(main, "sender_dependent_default_transport_maps")
        transport, nexthop, where = self._resolved("*")
        is_overridden = "*" in self._table and self._table["*"].value != ":"
        senders = dict.fromkeys([*relays, *defaults, *self._transports.login_senders(transport)])
        for sender in sorted(senders, key=lambda sender: sender.startswith("@")):
            own = relays.get(sender) or defaults.get(sender)
            place = own.where if own else where
            if not _is_sender(sender):
                main.report.urgent(
                    place, f"{sender or 'static:'} is not an address or @domain; write it so, and run again"
                )
                continue
            if is_overridden:
                if own:
                    main.report.unneeded(f"{sender} ({place})", "hidden by * in transport_maps")
                yield self._transports.route("*", transport, nexthop, where, sender)
                continue
            default, relay = _sender_row(defaults, sender), _sender_row(relays, sender)
            via, _, hop = (default.value if default else main.take("default_transport")).partition(":")
            yield self._transports.route(
                "*", via, hop or (relay.value if relay else main.take("relayhost")), place, sender
            )


def _sender_row(table: LookupTable, sender: str) -> MapEntry | None:
    row = table.find(sender, "@" + sender.rpartition("@")[2])
    return None if row is None or row.value.upper() == "DUNNO" else row


def _is_sender(key: str) -> bool:
    try:
        Routes([RouteSettings("*", MX, sender=key)])
    except ConfigError:
        return False
    return "@" in key or key == "<>"
