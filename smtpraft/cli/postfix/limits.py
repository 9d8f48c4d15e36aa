"""Carries over the limits, times and addresses that have a setting of the same meaning."""

from __future__ import annotations

from typing import Final

import msgspec

from smtpraft.cli.postfix.parameters import Parameters
from smtpraft.cli.provision.plan import ClusterPlan
from smtpraft.config import Config
from smtpraft.node.settings.rules import find_problems

_NUMBERS: Final = (  # parameter, its default unit if it is a time, setting
    ("message_size_limit", "", "smtp.max_message_bytes"),
    ("smtpd_recipient_limit", "", "smtp.max_recipients"),
    ("smtpd_client_connection_count_limit", "", "smtp.max_connections_per_client"),
    ("hopcount_limit", "", "smtp.max_received_headers"),
    ("smtpd_timeout", "s", "smtp.command_timeout_s"),
    ("maximal_queue_lifetime", "d", "delivery.expire_s"),
    ("delay_warning_time", "h", "delivery.delay_notice_s"),
    ("smtp_connect_timeout", "s", "delivery.connect_timeout_s"),
)


def carry_limits(main: Parameters, plan: ClusterPlan) -> None:
    """Add each value to the plan, or report that the setting does not allow it."""
    for name, unit, setting in _NUMBERS:
        if (number := main.take_number(name, unit)) is not None:
            _put(main, plan, name, setting, number)
    if "delay_warning_time" not in main.settings:
        _put(main, plan, "delay_warning_time", "delivery.delay_notice_s", 0)
    if (protocols := main.take_list("inet_protocols")) in (["ipv4"], ["ipv6"]):
        _put(main, plan, "inet_protocols", "delivery.inet", protocols[0])


def _put(main: Parameters, plan: ClusterPlan, name: str, setting: str, value: int | str) -> None:
    section, key = setting.split(".")
    if problems := find_problems(msgspec.convert({section: {key: value}}, Config)):
        main.report.different(main.where(name), f"{problems[0]}; the default applies until you set {setting}")
    else:
        plan.settings[setting] = value
        plan.comments[setting] = f"Postfix: {name}"
