"""Reports every parameter, `-o` option and service that no other part of the conversion has taken."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from smtpraft.cli.postfix.parameters import Assignment, Parameters, Service

_FILTER: Final = "use a milter or a handler (docs/filters.md)"
_INTERNAL: Final = re.compile(
    r"anvil|bounce|cleanup|discard|dnsblog|error|flush|lmtp|local|o?qmgr|pickup|postlogd|proxymap|scache|showq|smtp"
    r"|tlsmgr|tlsproxy|trivial-rewrite|verify|virtual"
)
_UNNEEDED: Final = (
    (
        (
            r"\w+_directory|(sendmail|newaliases|mailq)_path|mail_owner|setgid_group|default_privs|alias_database|biff"
            r"|default_database_type|proxy_(read|write)_maps|debug\w+|syslog_\w+|maillog_\w+|\w+_loglevel|mail_name"
            r"|\w+_session_cache_\w+|tls_random_\w+|enable_long_queue_ids|smtp_tls_note_starttls_offer"
        ),
        "about Postfix's own files, processes and log",
    ),
    (
        (
            r"smtpd_banner|disable_vrfy_command|smtpd_delay_reject|milter_protocol|milter_\w*macro\w*"
            r"|smtpd?_sasl_(tls_)?security_options|smtp_sasl_mechanism_filter|smtpd_tls_dh\w+|smtpd_tls_eecdh_grade"
            r"|smtpd_forbid_\w+|smtp_dns_support_level|smtpd_(tls_received|sasl_authenticated)_header"
            r"|unknown_\w+_reject_code|broken_sasl_auth_clients|smtputf8_enable"
        ),
        "details of the protocol that the nodes choose themselves",
    ),
)
_URGENT: Final = (
    (r"content_filter|smtpd_proxy_filter", "mail does not pass this filter; run its milter, and set smtp.milters"),
    (r"always_bcc|\w+_bcc_maps", f"no copies are made; an alias can name itself and an archive, or {_FILTER}"),
    (r"\w*canonical_maps|\w+_generic_maps|masquerade_domains", f"addresses are not rewritten; {_FILTER}"),
    (
        r"luser_relay|fallback_transport\w*",
        "unknown addresses are refused; add a catch-all alias, such as @example.org",
    ),
    (r"mailbox_(command\w*|transport_maps)", "the nodes run no programs; filter in the mail store, as with Sieve"),
    (r"smtp_bind_address6?", "write each node's own address in its delivery.source_address"),
    (r"defer_transports", "mail is delivered at once; use `smtpraft queue suspend`"),
    (r"smtp_tls_per_site", "write it as smtp_tls_policy_maps, and run again"),
    (r"smtpd_milter_maps", "all clients pass smtp.milters; add these milters there"),
)
_DIFFERENT: Final = (
    (r"\w*(header|body)_checks", f"not applied; {_FILTER}. To hide a user's address, set smtp.hide_client_address"),
    (r"recipient_delimiter", "the delimiter is always +; make other tagged addresses aliases"),
    (r"(smtp_)?fallback_relay", "list it after the first server in the route's `to`"),
    (r"(local|mailbox|virtual|relay)_transport|relayhost", "no domain that was read uses it; see delivery.routes"),
    (r"relocated_maps", "these addresses are refused as unknown; make them aliases of the new ones"),
    (r"smtp_helo_name", "a node greets with its smtp.hostname"),
    (r"proxy_interfaces", "a node knows itself by its smtp.hostname; give the public address to --node"),
    (r"postscreen_dnsbl_sites", "add the zones whose listing alone should refuse mail to smtp.blocklists"),
    (r"postscreen_\w+", "not applied; see smtp.blocklists and smtp.greylist_s"),
    (r"smtpd_client_\w+_limit|anvil_\w+", "see smtp.client_recipients_per_hour and smtp.user_recipients_per_hour"),
    (r"\w+_(rate_delay|concurrency_limit)", "set delivery.limits"),
    (r"\w+_backoff_time|queue_run_delay", "set delivery.retry_s"),
    (r"bounce_queue_lifetime", "notifications wait for delivery.expire_s, like all mail"),
    (r"notify_classes|\w+_notice_recipient", "see delivery.double_bounces, and docs/monitoring.md for alerts"),
    (r"(smtp|lmtp)_tls_CA(file|path)", "the system's CA store is used; add your own authorities there"),
    (r"smtpd_tls_\w*protocols", "TLS 1.2 and later are accepted; see tls.min_version"),
    (r"\w*tls_\w*cipher\w*|\w+_tls_\w*protocols", "the nodes use OpenSSL's ciphers for TLS 1.2 and later"),
    (r"tls_server_sni_maps|smtpd_tls_\w+_file\w?", "all ports share the certificates; add further ones to tls.more"),
    (r"smtp_tls_\w*(cert|key|chain)_files?", "the nodes show no client certificate; give the route a login"),
    (r"smtp_sasl_\w+", "no route logs in with this; see a route's user and password_file"),
    (r"smtpd_sasl_\w+|smtpd_sender_login_maps", "no port with logins uses this; see docs/people.md"),
    (r"smtpd_\w+_restrictions|mynetworks", "no port that is carried over uses this; see smtp.relay_networks"),
    (r"append_dot_mydomain|append_at_myorigin", "addresses are not completed; write them whole"),
    (r"home_mailbox|mailbox_\w+|virtual_(mailbox|uid|gid|minimum)_\w+", "set this in the mail store"),
    (r"local_recipient_maps|smtpd_reject_unlisted_recipient", "the mail store is asked; see smtp.recipients"),
    (
        r"smtpd_helo_required|strict_\w+|smtpd_reject_unlisted_sender",
        f"the nodes have fixed rules; for more, {_FILTER}",
    ),
    (r"soft_bounce", "refusals are final; try the nodes with test mail before they get real mail"),
)
_UNKNOWN: Final = "no setting corresponds to it; if you depend on it, see docs/from-postfix.md"
_OFF: Final = re.compile(
    r"(append_dot_mydomain|soft_bounce|smtpd_helo_required|strict_\w+|smtpd_reject_unlisted_sender|\w+_sasl_auth_enable"
    r")=no|(virtual_)?mailbox_(size_)?limit=0|\w+_(checks|filter|bcc|command|restrictions|milters)="
    r"|(?!local_recipient)\w+_maps=|relayhost="
)


def report_leftovers(main: Parameters, services: Sequence[Service]) -> None:
    """Report what has not been taken. Call it last."""
    report = main.report
    if main.peek("recipient_delimiter") == "+":
        main.take("recipient_delimiter")
    for name, setting in main.settings.items():
        _report(main, name, setting)
    for service in services:
        if not service.is_taken:
            if _INTERNAL.fullmatch(service.command):
                report.unneeded(service.name, "Postfix's own services")
            elif service.command == "pipe" and service.kind == "unix":
                report.unneeded(service.name, "transports that no route that was read uses")
            else:
                report.different(
                    service.where, f"the nodes do not run {service.command}; run it yourself if you need it"
                )
        for name, setting in service.overrides.items():
            _report(main, name, setting)


def _report(main: Parameters, name: str, setting: Assignment) -> None:
    if setting.is_taken:
        return
    report, where = main.report, f"{setting.where} {name}"
    if _OFF.fullmatch(f"{name}={setting.value.lower()}"):
        report.unneeded(name, "turned off")
    elif reason := _first(_UNNEEDED, name):
        report.unneeded(name, reason)
    elif advice := _first(_URGENT, name):
        report.urgent(where, advice)
    else:
        report.different(where, _first(_DIFFERENT, name) or _UNKNOWN)


def _first(table: Sequence[tuple[str, str]], name: str) -> str:
    return next((text for form, text in table if len(name) < 100 and re.fullmatch(form, name)), "")
