"""Turns the smtpd services of master.cf into listeners, relay networks and the source of logins.

The nodes have one list of relay networks for all ports without a login. It gets the clients that every such port of
Postfix let relay. A service whose protection cannot be kept gets no listener.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from smtpraft.cli.postfix.networks import LOOPBACK, Network, common, take_networks
from smtpraft.cli.postfix.parameters import Parameters, Service, port_number
from smtpraft.cli.postfix.restrictions import ClientKind, Restrictions
from smtpraft.cli.provision.plan import ClusterPlan
from smtpraft.config import PORT_ROLES, ListenerRole
from smtpraft.runtime.addresses import Address

SOCKET_ADVICE: Final = (
    "only Postfix can open this socket, and only on the old machine; give Dovecot an inet_listener that the nodes "
    "reach, and name it in {setting}"
)
_WITHHELD: Final = {
    "smtpd_upstream_proxy_protocol": "set smtp.proxy_protocol to the load balancers' networks",
    "postscreen_upstream_proxy_protocol": "set smtp.proxy_protocol to the load balancers' networks",
    "smtpd_tls_req_ccert": "the nodes check no client certificates: give those clients logins",
}


class _Withheld(Exception):
    """A service gets no listener. The message says why, and what to do."""


@dataclass(frozen=True, slots=True)
class Listening:
    """An smtpd service that the nodes take over."""

    service: Service
    role: ListenerRole
    addresses: list[Address]
    restrictions: Restrictions

    @property
    def takes_strangers(self) -> bool:
        """True if Postfix took mail for its own domains from any client here."""
        return not self.role.takes_logins and self.restrictions.obstacle(ClientKind.STRANGER, relays=False) is None


def carry_listeners(main: Parameters, services: Sequence[Service], plan: ClusterPlan) -> list[Listening]:
    """Set the listeners and who may relay. The certificate must be in the plan already, if there is one."""
    inet = [service for service in services if service.kind == "inet" and service.command in ("smtpd", "postscreen")]
    disabled = main.take_list("master_service_disable")
    found = []
    for service in inet:
        service.is_taken = True
        if not {"inet", f"{service.name}.inet", f"{service.name}/inet"}.isdisjoint(disabled):
            main.report.unneeded(service.where, "disabled by master_service_disable")
        else:
            try:
                found.append(_listening(service, services, has_certificate="tls.cert_file" in plan.settings))
            except _Withheld as reason:
                main.report.urgent(service.where, f"the nodes do not listen here, because {reason}")
    listen = {address: each.role for each in found for address in each.addresses}
    plan.settings["smtp.listen"] = [
        str(address) if PORT_ROLES.get(address.port) is role else f"{role.value}={address}"
        for address, role in listen.items()
    ] or ["127.0.0.1:25"]
    if not found:
        main.report.different("master.cf", "no SMTP service is carried over; the nodes listen on 127.0.0.1:25 only")
    open_ports = [each for each in found if not each.role.takes_logins]
    networks = _relay_networks(open_ports) if inet else list(LOOPBACK)  # without smtpd, mail came from sendmail
    plan.settings["smtp.relay_networks"] = list(map(str, networks))
    if zones := list(dict.fromkeys(zone for each in open_ports for zone in each.restrictions.blocklists())):
        plan.settings["smtp.blocklists"] = zones
    for each in found:
        each.restrictions.report_others()
        if each.role.takes_logins:
            _carry_logins(each, plan)
    return found


def _listening(entry: Service, services: Sequence[Service], *, has_certificate: bool) -> Listening:
    service, report = entry, entry.parameters.report
    if entry.command == "postscreen":
        report.different(entry.where, "postscreen's tests are not applied; see smtp.blocklists and smtp.greylist_s")
        service = next((each for each in services if (each.kind, each.command) == ("pass", "smtpd")), entry)
        service.is_taken = True
    parameters = service.parameters
    host, _, port_name = entry.name.rpartition(":")
    port = port_number(port_name)
    if port is None:
        raise _Withheld("the port is not known; write it as a number and run again")
    for name, advice in _WITHHELD.items():
        if any(each.parameters.take(name).lower() not in ("", "no") for each in (entry, service)):
            raise _Withheld(f"of {name}; {advice}, and then add the port to smtp.listen")
    if _takes_filtered_mail(service, port):
        raise _Withheld("it takes mail back from a content filter; use the filter's milter instead")
    restrictions = Restrictions(parameters)
    has_logins = parameters.take_flag("smtpd_sasl_auth_enable")
    is_wrapped = parameters.take_flag("smtpd_tls_wrappermode")
    takes_strangers = restrictions.obstacle(ClientKind.STRANGER, relays=False) is None
    takes_networks = restrictions.obstacle(ClientKind.NETWORK, relays=True) is None
    level = parameters.take("smtpd_tls_security_level")
    uses_tls, enforces_tls = parameters.take_flag("smtpd_use_tls"), parameters.take_flag("smtpd_enforce_tls")
    needs_tls = level == "encrypt" or (not level and enforces_tls)
    parameters.take("smtpd_tls_auth_only")
    if has_logins and (is_wrapped or port in (465, 587) or not (takes_strangers or takes_networks)):
        role = ListenerRole.SUBMISSIONS if is_wrapped else ListenerRole.SUBMISSION
        add = f'add "{role.value}=0.0.0.0:{port}" to smtp.listen'
        if rule := restrictions.obstacle(ClientKind.USER, relays=True):
            restrictions.report_others()
            raise _Withheld(f"{rule} ({rule.where}) may refuse users; to let every user send anywhere, {add}")
        if not has_certificate:
            raise _Withheld(f"logins need a certificate; set [acme] or tls.cert_file, and {add}")
        if takes_networks or takes_strangers:
            report.different(entry.where, "every client must log in here, also those in mynetworks; others use port 25")
        if not (is_wrapped or needs_tls):
            report.different(entry.where, "clients must use STARTTLS here before they log in")
    elif is_wrapped:
        raise _Withheld("TLS from the first byte is only for clients that log in; give them logins, or use STARTTLS")
    else:
        role = ListenerRole.MX
        if has_logins:
            report.different(entry.where, "this port offers no login; point clients that log in at port 587 or 465")
        if needs_tls:
            report.different(
                entry.where, "TLS is offered here, but cannot be required; to refuse clear text, use a milter"
            )
        elif has_certificate and not (level == "may" or (not level and uses_tls)):
            report.different(entry.where, "this port now offers STARTTLS, as all do once there is a certificate")
    hosts = _hosts(entry, [host] if host else parameters.take_list("inet_interfaces"))
    return Listening(service, role, [Address(each, port) for each in hosts], restrictions)


def _takes_filtered_mail(service: Service, port: int) -> bool:
    names = [name for name in ("content_filter", "smtpd_proxy_filter") if name in service.overrides]
    return port not in PORT_ROLES and any(not service.parameters.peek(name) for name in names)


def _hosts(service: Service, names: Sequence[str]) -> Iterator[str]:
    """Yield the addresses to listen on, for the items of `inet_interfaces`."""
    parameters = service.parameters
    protocols = parameters.take_list("inet_protocols")
    versions = [version for version in (4, 6) if "all" in protocols or f"ipv{version}" in protocols]
    for name in (each.strip("[]").lower() for each in names):
        if name in ("all", "loopback-only", "localhost"):
            both = {4: "0.0.0.0", 6: "::"} if name == "all" else {4: "127.0.0.1", 6: "::1"}  # noqa: S104
            yield from (both[version] for version in versions)
            continue
        try:
            address = ipaddress.ip_address(name)
        except ValueError:
            parameters.report.urgent(service.where, f"the address of {name} is not known; add it to smtp.listen")
            continue
        if not (address.is_loopback or address.is_unspecified):
            advice = "on other machines, write their own address in smtp.listen"
            parameters.report.urgent(service.where, f"{address} belongs to the old machine; {advice}")
        yield str(address)


def _relay_networks(ports: Sequence[Listening]) -> list[Network]:
    """Return the clients that may relay on all of `ports`."""
    networks: list[Network] | None = None
    for each in ports:
        service, restrictions = each.service, each.restrictions
        report = service.parameters.report
        own = take_networks(service.parameters)
        if own and (rule := restrictions.obstacle(ClientKind.NETWORK, relays=True)):
            advice = f"to let them send anywhere, add {', '.join(map(str, own))} to smtp.relay_networks"
            report.urgent(
                service.where, f"mynetworks may not relay, as {rule} ({rule.where}) may refuse them; {advice}"
            )
            own = []
        if restrictions.rules and restrictions.obstacle(ClientKind.STRANGER, relays=True) is None:
            report.urgent(service.where, "Postfix let every client relay here; list them in smtp.relay_networks")
        if not each.takes_strangers:
            report.urgent(service.where, "any client can now send to smtp.local_domains here; limit it by firewall")
        shared = own if networks is None or networks == own else common(networks, own)
        if lost := [str(network) for network in (*(networks or ()), *own) if network not in shared]:
            advice = "to let them relay on all ports, add them to smtp.relay_networks"
            report.urgent(service.where, f"{', '.join(lost)} could relay on some ports only, and now cannot; {advice}")
        networks = shared
    return networks or []


def _carry_logins(listening: Listening, plan: ClusterPlan) -> None:
    service = listening.service
    parameters, report = service.parameters, service.parameters.report
    kind, path = parameters.take("smtpd_sasl_type"), parameters.take("smtpd_sasl_path")
    where = parameters.where("smtpd_sasl_path")
    if domain := parameters.take("smtpd_sasl_local_domain") if kind != "dovecot" else "":
        plan.settings["auth.default_domain"] = domain
    if kind != "dovecot":
        advice = "add them with `smtpraft user add` or `smtpraft user import`, or name a Dovecot server in auth.users"
        report.urgent(parameters.where("smtpd_sasl_type"), f"the accounts of Cyrus SASL are not read; {advice}")
    else:
        if path.startswith("inet:"):
            host, _, port = path.removeprefix("inet:").rpartition(":")
            place = str(Address(host.strip("[]"), port_number(port) or 0))
        else:
            place = service.socket_path(path.removeprefix("unix:"))
            report.urgent(where, SOCKET_ADVICE.format(setting="auth.users"))
        if plan.settings.setdefault("auth.users", f"dovecot:{place}") != f"dovecot:{place}":
            report.urgent(where, f"all ports check logins at {plan.settings['auth.users']}; add these users there")
    if not any(rule.name.endswith("_login_mismatch") for rule in listening.restrictions.rules):
        advice = "allow other senders with `smtpraft user grant`"
        report.urgent(service.where, f"a user may now send only as their own address and aliases; {advice}")
