"""Turns `smtpd_milters` into `smtp.milters`. opendkim is left out if the nodes can sign with all of its keys."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from smtpraft.cli.postfix.listeners import Listening
from smtpraft.cli.postfix.opendkim import FILES, Opendkim
from smtpraft.cli.postfix.parameters import Parameters, Service
from smtpraft.cli.postfix.syntax import ungrouped, words
from smtpraft.cli.provision.plan import ClusterPlan
from smtpraft.config import FilterSettings, parse_milter


def carry_milters(main: Parameters, listeners: Sequence[Listening], plan: ClusterPlan) -> None:
    """Add the milters and opendkim's keys to the plan, whose domains must be set."""
    report = main.report
    milters: dict[str, FilterSettings] = {}
    ports: dict[str, list[Listening]] = {}
    for listening in listeners:
        for milter in _milters(listening.service):
            milters.setdefault(milter.use, milter)
            ports.setdefault(milter.use, []).append(listening)
    for_sendmail = main.take_list("non_smtpd_milters")
    if not milters and not for_sendmail:
        return
    opendkim = Opendkim(main, plan)
    is_replaced = bool(opendkim.file) and opendkim.carry()
    where = main.where("smtpd_milters")
    listed = {word for each in listeners for word in each.service.parameters.take_list("smtpd_milters")}
    for word in for_sendmail:
        if word not in listed and not (is_replaced and opendkim.listens_at(word)):
            advice = "`sendmail` hands mail over by SMTP, so add it to smtp.milters if all mail may pass it"
            report.different(main.where("non_smtpd_milters"), f"{word} is not used: {advice}")
    kept = []
    for use, milter in milters.items():
        if opendkim.listens_at(use) and is_replaced:
            report.unneeded(use, "opendkim, whose work the nodes do")
            continue
        if opendkim.listens_at(use) and not opendkim.file:
            advice = f"to sign without it, copy that to {main.folder.locate(FILES[0])}, with its keys, and run again"
            report.different(where, f"{use} looks like opendkim, but {FILES[0]} is not in the copy; {advice}")
        if len(ports[use]) < len(listeners):
            advice = 'with clients = "strangers", users and smtp.relay_networks bypass it'
            report.different(where, f"{use} ran on some ports, and now sees the mail of all; {advice}")
        access = ", with a socket that the node's user may open" if use.startswith("unix:") else ""
        report.urgent(where, f"every node must reach the milter {use}{access}; `smtpraft config check` tries it")
        kept.append(milter)
    if kept:
        plan.settings["smtp.milters"] = kept


def _milters(service: Service) -> Iterator[FilterSettings]:
    parameters = service.parameters
    where, report = parameters.where("smtpd_milters"), parameters.report
    for word in parameters.take_list("smtpd_milters"):
        address, *options = words(ungrouped(word)) or [""]
        action = parameters.take("milter_default_action")
        for name, _, value in (ungrouped(option).partition("=") for option in options):
            if name.strip() == "default_action":
                action = value.strip()
            else:
                report.different(where, f"{name.strip()} of {address} is not applied; see smtp.filter_timeout_s")
        kind, _, path = address.partition(":")
        milter = FilterSettings(f"unix:{service.socket_path(path)}" if kind in ("unix", "local") else address)
        try:
            parse_milter(milter.use)
        except ValueError as error:
            report.urgent(where, f"{error}, and add it to smtp.milters")
            continue
        if action.lower() not in ("accept", "tempfail"):
            report.different(where, f'if {address} fails, mail gets 451 in place of {action}; see its "failure"')
        yield FilterSettings(milter.use, failure="accept") if action.lower() == "accept" else milter
