"""Opens a session with each server that this node needs: mail stores, relays, Dovecot, and another domain's servers.

The sessions are those of delivery, with its TLS rules, logins and source address. No mail is sent.
"""

from __future__ import annotations

import asyncio
import os
import random
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from smtpraft.admin.troubles.findings import CheckFinding, critical, ok, unknown, warning
from smtpraft.cli.checks.ports import TIMEOUTS
from smtpraft.config import Config
from smtpraft.delivery.attempt import DestinationFailed, Undeliverable
from smtpraft.delivery.internet.exchangers import plan
from smtpraft.delivery.internet.reserved import is_reserved
from smtpraft.delivery.routes import SMTP_PORT, Destination, RouteKind, Routes
from smtpraft.delivery.smtp.login import AUTH
from smtpraft.delivery.smtp.servers import Servers
from smtpraft.delivery.smtp.session import STARTTLS, OutgoingSession, Server, reason
from smtpraft.delivery.smtp.source import BIND, SourceAddresses
from smtpraft.delivery.tls.client import TlsClient
from smtpraft.dns.resolver import Kind, Resolver
from smtpraft.logins.dovecot_link import DovecotUnavailable, Place, open_link
from smtpraft.logins.dovecot_servers import OFFERED
from smtpraft.logins.node import parse_users
from smtpraft.mail.mailbox import canonical_domain

HOSTS_TRIED_MAX: Final = 3  # of another domain, with one address of each family

_REMEDIES: Final = {
    AUTH: "correct the route's user and password_file",
    STARTTLS: "give that server a valid certificate, or set the route's tls or tls_fingerprints",
    BIND: "correct that setting",
}


async def route_findings(config: Config) -> list[CheckFinding]:
    """Check each server and each Maildir that a route names."""
    tls = TlsClient(offered=config.delivery.tls != "off")
    destinations = Routes(config.delivery.routes).destinations
    found = await asyncio.gather(*(_destination(config, tls, each) for each in destinations if not each.mx))
    return [finding for findings in found for finding in findings]


async def _destination(config: Config, tls: TlsClient, destination: Destination) -> list[CheckFinding]:
    if destination.transport is RouteKind.MAILDIR:
        return [_maildir(destination)]
    if destination.transport is RouteKind.DISCARD:
        return []
    servers = destination.servers
    faults = await asyncio.gather(*(_session_fault(config, tls, server) for server in servers))
    return _of_alternatives([f"{server} answers" for server in servers], faults)


def _of_alternatives(successes: Sequence[str], faults: Sequence[str]) -> list[CheckFinding]:
    """Return a finding for each of several servers that stand in for each other. A fault of "" means success."""
    failed = critical if all(faults) else warning
    return [failed(fault) if fault else ok(success) for success, fault in zip(successes, faults, strict=True)]


async def _session_fault(config: Config, tls: TlsClient, server: Destination) -> str:
    servers = Servers(server, SourceAddresses(config.delivery.source_address))
    try:
        session = await servers.connect(hostname=canonical_domain(config.smtp.hostname), timeouts=TIMEOUTS, tls=tls)
    except DestinationFailed as error:
        kind = "the mail store" if server.transport is RouteKind.LMTP else "the relay"
        remedy = _REMEDIES.get(
            error.answer.command, "start it and let this machine connect, or correct delivery.routes"
        )
        return f"{kind} {server} takes no mail: {error.answer.text}; {remedy}"
    session.quit()
    return ""


def _maildir(destination: Destination) -> CheckFinding:
    fixed = Path(destination.path.partition("{")[0])
    directory = next(path for path in (fixed, *fixed.parents) if os.path.exists(path))
    if directory.is_dir() and os.access(directory, os.W_OK | os.X_OK):
        return ok(f"{destination}: this user may write to {directory}")
    return critical(f"{destination}: this user cannot write to {directory}; give that directory to the node's user")


async def login_findings(config: Config) -> list[CheckFinding]:
    """Check that each Dovecot server of `auth.users` answers, and offers a mechanism that the node uses."""
    places = parse_users(config.auth.users)
    faults = await asyncio.gather(*map(_dovecot_fault, places))
    return _of_alternatives([f"Dovecot at {place} offers logins" for place in places], faults)


async def _dovecot_fault(place: Place) -> str:
    about = f"Dovecot at {place} checks no logins"
    try:
        async with asyncio.timeout(TIMEOUTS.connect_s):
            link = await open_link(place)
    except (DovecotUnavailable, OSError, TimeoutError) as error:
        why = str(error) if isinstance(error, DovecotUnavailable) else reason(error)
        return f"{about}: {why}; start it with a listener there in its `service auth`, or correct auth.users"
    link.retire()
    if set(OFFERED).isdisjoint(link.mechanisms):
        return f"{about}: it offers none of {', '.join(OFFERED)}; add `plain` to its auth_mechanisms"
    return ""


async def outbound_findings(config: Config, domain: str) -> list[CheckFinding]:
    """Check that this node reaches the mail servers of `domain`, if its route is `mx:`."""
    delivery, domain = config.delivery, canonical_domain(domain.rpartition("@")[2].removesuffix("."))
    routes = Routes(delivery.routes, local_domains=[*config.smtp.local_domains, config.smtp.hostname])
    route = routes.find(f"postmaster@{domain}")
    if route is None:
        return [critical(f'{domain} has no route; add {{ domain = "*", to = "mx:" }} or a relay to delivery.routes')]
    if route.transport is RouteKind.DISCARD:
        return [warning(f"mail for {domain} is discarded; correct delivery.routes")]
    if not route.mx:
        return [ok(f"mail for {domain} goes to {route}, so port 25 of its servers is not needed")]
    dns = Resolver(delivery.nameservers, dnssec=delivery.dnssec, logs_failures=False)
    try:
        order = await plan(dns, domain, is_us=lambda host: False, rng=random.Random())
    except Undeliverable as error:
        return [unknown(f"{error}; name another domain with --to")]
    except DestinationFailed as error:
        return [critical(f"{error}; check delivery.nameservers, or /etc/resolv.conf")]
    hosts = [exchanger.host for exchanger in order.hosts[:HOSTS_TRIED_MAX]]
    families = [ipv6 for ipv6 in (False, True) if delivery.inet in ("any", "ipv6" if ipv6 else "ipv4")]
    answers = await asyncio.gather(*(dns.addresses(host, ipv6=ipv6) for host in hosts for ipv6 in families))
    addresses = [answer.records[0] for answer in answers if answer.records]
    addresses = [address for address in addresses if delivery.private_destinations or not is_reserved(address)]
    if not addresses:
        if any(answer.kind is Kind.FAILED for answer in answers):
            return [critical(f"DNS gives no address for {hosts[0]}; check delivery.nameservers, or /etc/resolv.conf")]
        return [unknown(f"the mail servers of {domain} have no usable public address; name another domain with --to")]
    errors = await asyncio.gather(*(_greet(config, address) for address in addresses))
    if not all(errors):
        return [ok(f"a mail server of {domain} answers on port 25, at {addresses[errors.index(None)]}")]
    if refusal := next((error for error in errors if error and error.answer.code), None):
        return [critical(f"{domain}: {refusal}; check the PTR record, and whether block lists have this address")]
    return [
        critical(
            f"no mail server of {domain} can be reached on port 25 ({errors[0]}); open outgoing port 25 in the "
            "firewall, ask the provider of this machine to unblock it, or send through a relay"
        )
    ]


async def _greet(config: Config, address: str) -> DestinationFailed | None:
    try:
        session = await OutgoingSession.open(
            Server(socket.AF_INET6 if ":" in address else socket.AF_INET, address, SMTP_PORT),
            lmtp=False,
            hostname=canonical_domain(config.smtp.hostname),
            timeouts=TIMEOUTS,
            tls=TlsClient(offered=False),
            source=SourceAddresses(config.delivery.source_address),
        )
    except DestinationFailed as error:
        return error
    session.quit()
    return None
